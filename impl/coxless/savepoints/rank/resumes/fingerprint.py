"""The fingerprint of a step: entries for its first batches, each optimizer's state and update, and the weights."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor
from torch.optim import Optimizer

from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import sparse_parts, tree_leaves, without_wrappers
from coxless._internal.trees import generators
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.checksum import checksum
from coxless._internal.trees.pieces import PIECE_BYTES, pieces_of
from coxless.savepoints.messages import Result
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.callers import Callers
from coxless.savepoints.rank.state.parameters import parameters_of
from coxless.savepoints.rank.state.subclasses import taken_apart
from coxless.savepoints.rank.state.things import optimizers_within

Entry = dict[str, Any]

_BUCKETS = 16
"""Gradients and weights are summed up in so many groups of consecutive parameters."""
_SMALL, _FEWEST, _JOINED = 4096, 16, 128
"""Tensors of up to so many elements share their kernels if so many are alike, so many at a time."""
_JOINED_TYPES = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
_LONGEST = 4 << 30
"""The bytes that one kernel sums. CUDA's `dot` refuses 2**31 elements, which a flat partition of ZeRO can have."""
_ROUNDING, _NONDETERMINISTIC = 1e-5, 2e-2
"""Relative tolerances. Even deterministic kernels may sum in another order, as on another processor."""
_OF_WEIGHTS = 1e-6
"""They are compared only after equal gradients, or if no optimizer is tracked."""
_OF_A_STATE = 1e-4
"""An optimizer's state has the same bits, but another processor may sum its norm in another order."""
_NOISE = 1e-2
"""A group's tolerance is at least that of this share of the whole norm: its gradient may be pure rounding error."""

_OF_A_BATCH = (
    "the data, its order or its augmentation depends on something that no savepoint holds, such as an "
    "unseeded generator, a shuffle buffer, or files that have changed."
)
_OF_A_NUMBER = (
    "something between the loader and the loop counts from 0 again. Use enumerate(), or count in a "
    "variable of the loop."
)
_OF_MOMENTS = "the script resets or replaces the optimizer's state in a new process."
_OF_A_SETTING = "the script computes it from a config or a counter that has another value now."


class Finding(NamedTuple):
    """How an entry compares with the first run's."""

    result: Result
    reason: str = ""
    cause: str = ""
    """The likely one, where the difference itself tells it."""


def of_batch(loader: str, number: int, batch: object) -> Entry:
    """Return the fingerprint of a batch: of all its bits, but for the fields that cannot be pickled."""
    parts: Mapping[str, object] = {"": batch}
    if isinstance(batch, Mapping | list | tuple) and len(batch) <= _BUCKETS:
        items = batch.items() if isinstance(batch, Mapping) else enumerate(batch)
        parts = {f" in [{key!r:.60}]": each for key, each in items}
    found = {name: checksum(each, thorough=True) for name, each in parts.items()}
    return {
        "loader": loader,
        "number": number,
        "checksums": {name: whole and bits for name, (bits, whole) in found.items()},
    }


def of_weights(parameters: Mapping[str, Tensor]) -> Entry:
    """Return the fingerprint of the weights at the end of a step, which covers whatever follows the update."""
    weights = [each for each in parameters.items() if each[1].is_floating_point() or each[1].is_complex()]
    deterministic = all(_is_deterministic(each) for _, each in weights)
    return {"weights": list(_buckets(weights)), "tolerance": _OF_WEIGHTS if deterministic else _NONDETERMINISTIC}


def of_state(name: str, optimizer: Optimizer) -> Entry:
    """Return the fingerprint of an optimizer's state before its step, which repeats with any kernels."""
    tensors, counters = defaultdict[str, list[Tensor]](list), defaultdict[str, float](float)
    for key, value in (pair for each in (optimizer, *optimizers_within(optimizer).values()) for pair in _state(each)):
        if isinstance(value, Tensor) and (value.is_floating_point() or value.is_complex()):
            tensors[key].append(value)
        elif type(value) is int:
            counters[key] += value**2
    squares = counters | {key: _totals(own, signed=False)[0] for key, own in tensors.items()}
    return {"optimizer": name, "norms": {key: math.sqrt(each) for key, each in squares.items()}}


def _state(optimizer: Optimizer) -> Iterator[tuple[str, object]]:
    """The values in the state of each parameter, with their keys, such as "exp_avg"."""
    for entries in map(getattr(optimizer, "state", {}).get, parameters_of(optimizer)):
        for key, value in taken_apart(entries).items() if isinstance(entries, dict) else ():
            yield from ((str(key), each) for each in ([value] if type(value) is Tensor else tree_leaves(value)))


def of_update(name: str, optimizer: Optimizer, names: Mapping[int, str], numbers: Mapping[str, int]) -> Entry:
    """Return the fingerprint of an optimizer's step.

    names: of the parameters, by id. numbers: of the latest batches.
    """
    gradients = [(names.get(id(each), "?"), each.grad) for each in parameters_of(optimizer) if each.grad is not None]
    settings = {
        f"{name}.param_groups[{number}].{key}": repr(value.item() if isinstance(value, Tensor) else value)
        for number, group in enumerate(optimizer.param_groups)
        for key, value in group.items()
        if _is_number(value)
    }
    counters = {name: value for name, value in extended(Callers)().loop_variables().items() if type(value) is int}
    return {
        "counters": {f"the number of the batch from {name!r}": each for name, each in numbers.items()}
        | {f"the loop variable `{name}`": each for name, each in counters.items()},
        "settings": settings,
        "gradients": list(_buckets(gradients)),
        "tolerance": max((_tolerance(each) for _, each in gradients), default=0.0),
        "draws": xxhash.xxh3_64_hexdigest(torch.default_generator.get_state().numpy()),
        "draws on devices": xxhash.xxh3_64_hexdigest(repr(generators.of_devices(generators.capture())).encode()),
    }


def _is_number(value: object) -> bool:
    if isinstance(value, Tensor):
        return bool(value.numel() == 1)
    return isinstance(value, int | float) or (type(value) is tuple and all(type(each) is float for each in value))


def _is_deterministic(tensor: Tensor) -> bool:
    """With `warn_only`, attention keeps its nondeterministic kernel."""
    is_forced = (
        torch.are_deterministic_algorithms_enabled() and not torch.is_deterministic_algorithms_warn_only_enabled()
    )
    return bool(tensor.is_cpu or is_forced)


def _tolerance(gradient: Tensor) -> float:
    return max(_ROUNDING if _is_deterministic(gradient) else _NONDETERMINISTIC, float(torch.finfo(gradient.dtype).eps))


def _buckets(gradients: Sequence[tuple[str, Tensor]]) -> Iterator[tuple[str, int, float, float]]:
    """For each group: its first parameter, how many it has, and the norm and the sum of this rank's part."""
    size = -(-len(gradients) // _BUCKETS)
    for start in range(0, len(gradients), size or 1):
        group = gradients[start : start + size]
        squares, total = _totals([each for _, each in group])
        yield group[0][0], len(group), math.sqrt(squares), total


def _totals(tensors: Sequence[Tensor], *, signed: bool = True) -> tuple[float, float]:
    """The `_sums` of all. Small ones are joined first, in double precision, so that none hides a change in another."""
    sums, small = list[Tensor](), defaultdict[object, list[Tensor]](list)
    with torch.no_grad():
        for each in map(local, tensors):
            if each.dtype in _JOINED_TYPES and each.numel() <= _SMALL and not each.is_mps and storage_of(each):
                small[each.device, each.dtype, each.shape].append(each)
            else:
                sums += _sums(each, signed=signed)
        for alike in small.values():
            if len(alike) < _FEWEST:
                sums += [one for each in alike for one in _sums(each, signed=signed)]
                continue
            with torch.autocast(alike[0].device.type, enabled=False):
                for start in range(0, len(alike), _JOINED):
                    sums += _sums(torch.stack(alike[start : start + _JOINED]).double(), signed=signed)
    numbers = [each.item() for each in sums]  # after all are launched, so that a device is awaited once
    return (sum(numbers[::2]), sum(numbers[1::2])) if signed else (sum(numbers), 0.0)


def _sums(gradient: Tensor, *, signed: bool = True) -> tuple[Tensor, ...]:
    """For each piece, the sum of the squares and, if `signed`, the plain one. It makes no collective."""
    own = local(gradient).detach()
    own = sparse_parts(own)[1] if own.is_sparse else own
    if not storage_of(own) or own.element_size() == 1:  # 8-bit floats have no sum
        return ()
    takes_device_memory = not own.is_cpu and (own.is_conj() or not own.is_contiguous())
    pieces = pieces_of(own, PIECE_BYTES if takes_device_memory else _LONGEST)
    return tuple(each for piece in pieces for each in islice(_sums_of_piece(piece), 1 + signed))


def _sums_of_piece(own: Tensor) -> Iterator[Tensor]:
    own = torch.view_as_real(own.resolve_conj()) if own.is_complex() else own
    if own.dtype not in (torch.float32, torch.float64):
        yield torch.linalg.vector_norm(own, dtype=torch.float32).square()
        yield own.sum(dtype=torch.float32)
        return
    flat = own.reshape(-1)
    with torch.autocast(own.device.type, enabled=False):
        squares = flat.dot(flat)
    yield squares
    yield flat.sum(dtype=flat.dtype)


def compared(then: Entry, now: Entry, *, resized: bool = False) -> Finding:
    """Compare two entries of one kind. resized: this rank has other samples, so only what all ranks share counts."""
    if "loader" in then:
        return Finding(Result.UNCHECKED) if resized else _batches(then, now)
    if "optimizer" in then:
        return Finding(Result.UNCHECKED) if resized else _states(then, now)
    if "weights" in then:
        return _sums_of("weights", then, now)
    for name, value in now["counters"].items():
        if then["counters"].get(name, value) != value:
            return Finding(
                Result.DIFFERS, f"{name} is {value} at the update, and was {then['counters'][name]}.", _OF_A_NUMBER
            )
    for name, value in now["settings"].items():
        if then["settings"].get(name, value) != value and not _is_adapted(name, then, now):
            return Finding(Result.DIFFERS, f"`{name}` is {value}, and was {then['settings'][name]}.", _OF_A_SETTING)
    return Finding(Result.UNCHECKED) if resized else _sums_of("gradients", then, now)


def _is_adapted(name: str, then: Entry, now: Entry) -> bool:
    """Whether a setting is equal within the noise of the gradients, from which Prodigy and others compute theirs."""
    tolerance = max(then["tolerance"], now["tolerance"])
    if name.endswith(".lr") or tolerance < _NONDETERMINISTIC or then["gradients"] == now["gradients"]:
        return False
    try:
        return math.isclose(float(then["settings"][name]), float(now["settings"][name]), rel_tol=tolerance)
    except ValueError:  # a tuple or a flag
        return False


def _batches(then: Entry, now: Entry) -> Finding:
    if then["number"] != now["number"]:
        reason = f"{now['loader']!r} gives its batch {now['number']}, and gave batch {then['number']}."
        return Finding(Result.DIFFERS, reason, _OF_A_NUMBER)
    old, new = then["checksums"], now["checksums"]
    if other := [name for name in old | new if old.get(name) != new.get(name)]:
        where = other[0] * (len(other) < len(new) or len(new) == 1)
        return Finding(
            Result.DIFFERS, f"batch {now['number']} of {now['loader']!r} has other contents{where}.", _OF_A_BATCH
        )
    return Finding(Result.UNCHECKED if any(each is False for each in new.values()) else Result.EXACT)


def _states(then: Entry, now: Entry) -> Finding:
    for key in then["norms"] | now["norms"]:
        old, new = (each["norms"].get(key, 0.0) for each in (then, now))
        if repr(old) != repr(new) and not math.isclose(old, new, rel_tol=_OF_A_STATE):
            reason = f"`{key}` of {now['optimizer']!r} has the norm {new:.6g} before the update, and had {old:.6g}."
            return Finding(Result.DIFFERS, reason, _OF_MOMENTS)
    return Finding(Result.EXACT if then["norms"] else Result.UNCHECKED)


def _sums_of(kind: str, then: Entry, now: Entry) -> Finding:
    old: list[tuple[Any, ...]]
    new: list[tuple[Any, ...]]
    old, new = ([(without_wrappers(name), *rest) for name, *rest in entry[kind]] for entry in (then, now))
    if [each[:2] for each in old] != [each[:2] for each in new]:
        counts = [sum(each[1] for each in buckets) for buckets in (new, old)]
        return Finding(Result.DIFFERS, f"other parameters have {kind}: {counts[0]}, in place of {counts[1]}.")
    if repr(old) == repr(new):  # NaN is not equal to itself
        return Finding(Result.EXACT if old else Result.UNCHECKED)
    tolerance = max(then["tolerance"], now["tolerance"])
    floor = _NOISE * math.hypot(*(each[2] for each in old if math.isfinite(each[2])))
    for (name, _, norm, total), (_, _, new_norm, new_total) in zip(old, new, strict=True):
        if not (math.isfinite(norm) or math.isfinite(new_norm)):
            continue
        margin = tolerance * (min(norm, new_norm) + floor)
        # The rounding of a sum grows with its terms, which may cancel.
        if not (abs(new_norm - norm) <= margin and abs(new_total - total) <= 10 * margin + tolerance * abs(total)):
            figures = f"norm {new_norm:.6g} and sum {new_total:.6g}, in place of {norm:.6g} and {total:.6g}"
            return Finding(Result.DIFFERS, f"the {kind} from {name!r} on have {figures}.")
    return Finding(Result.CLOSE)
