"""What becomes of the hyperparameters that a user has changed before a resume. It does no I/O.

It adds the learning rates to the comparison of `changes`, since a schedule derives them from other values.
A tree has "groups", the parameter groups of each optimizer, and "schedulers", the `state_dict` of each.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor

from coxless._internal.pytorch.private import INNER_SCHEDULERS, LAST_RATES, STEP_COUNT, SWITCHES
from coxless._internal.state.changes import Change as Change
from coxless._internal.state.changes import applied, compare
from coxless._internal.state.changes import listed as listed

Tree = Mapping[str, Any]
Path = tuple[Any, ...]

_DERIVED = ("params", "param_names", LAST_RATES, "base_lrs", "initial_lr")
"""These follow from others, so no message names them."""
_POSITIONS = ("last_epoch", STEP_COUNT)


def merged(then: Tree, saved: Tree, now: Tree, *, applies: bool = True) -> tuple[Tree, list[Change]]:
    """Return the state to load, and the changes.

    A value that the training has left alone takes the new one. A learning rate that it has changed is scaled as its
    base rate is. Nothing applies if a scheduler has advanced in the set-up, as by the script's own checkpoint.
    """
    old, new, trained = dict(leaves(then, ())), dict(leaves(now, ())), dict(leaves(saved, ()))
    applies = applies and not has_advanced(then, now)
    edits = compare(old, trained, new, name_of, applies=applies)
    changed, values = list(edits), applied(edits)
    bases, rates = {}, {}  # the latter by the number of the group and its saved rate
    for path in (path for path in trained if path[0] == "groups" and path[3:] == ("lr",)):
        base = (*path[:3], "initial_lr") if (*path[:3], "initial_lr") in new else path
        if base in changed:
            if applies and old[base] and None not in (trained[path], new[base]):
                values[path] = new[base] if trained[path] == old[base] else trained[path] / old[base] * new[base]
                rates[path[2], trained[path]] = values[path]
            old[path], new[path] = old[base], new[base]  # a warm-up begins at 0 with any rate
            bases[path] = base
            changed = [path, *(each for each in changed if each != path)]
    values |= _switched(saved["schedulers"], assigned(saved, values, ())["schedulers"])
    for key, rate in _rescheduled(saved["schedulers"], assigned(saved, values, ())["schedulers"]):
        rates[key] = rate
        values |= {path: rate for path, each in trained.items() if path[3:] == ("lr",) and (path[2], each) == key}
    last = {path: (path[-1], each) for path, each in trained.items() if LAST_RATES in path}
    values |= {path: rates[key] for path, key in last.items() if key in rates}
    named = [path for path in changed if not set(path[2:]).intersection(_DERIVED + _POSITIONS)]
    changes = [
        Change(name_of(path), old[path], new[path], path in values, trained[bases.get(path, path)])
        for path in sorted(named, key=repr)
    ]
    return assigned(saved, values, ()), changes


def _switched(saved: Tree, new: Tree) -> Iterator[tuple[Path, int]]:
    """The step of the active part of each `SequentialLR` whose milestones have moved."""
    for name, state in new.items():
        if isinstance(state, Mapping) and _is_sequence(state) and state[SWITCHES] != saved[name][SWITCHES]:
            part = bisect_right(state[SWITCHES], step := state["last_epoch"])
            yield ("schedulers", name, INNER_SCHEDULERS, part, "last_epoch"), step - [0, *state[SWITCHES]][part]


def _is_sequence(state: Tree) -> bool:
    return {SWITCHES, INNER_SCHEDULERS, LAST_RATES, "last_epoch"} <= state.keys()


def _active(state: Tree) -> Tree:
    """The part of a `SequentialLR` that sets the rate; any other scheduler itself."""
    if not _is_sequence(state):
        return state
    return _active(state[INNER_SCHEDULERS][bisect_right(state[SWITCHES], state["last_epoch"])])


def _rescheduled(saved: Any, new: Any) -> Iterator[tuple[tuple[int, float], float]]:
    """Each group's number and saved rate that an edited schedule replaces, with the rate that it has at this step.

    These schedulers compute a rate from the last one, so after their end a longer schedule would stay at 0.
    """
    if saved is new or isinstance(saved, Counter) or not isinstance(saved, Mapping | list):
        return
    if not (isinstance(saved, Mapping) and {LAST_RATES, "base_lrs"} <= _active(saved).keys()):
        for key in saved if isinstance(saved, Mapping) else range(len(saved)):
            yield from _rescheduled(saved[key], new[key])
    elif saved.get("last_epoch", 0) > 0:
        old_part, part = _active(saved), _active(new)
        if "gamma" in old_part and "gamma" in part:  # a new factor is for the decays to come
            part = {**part, "gamma": old_part["gamma"]}
        groups = zip(saved[LAST_RATES], old_part["base_lrs"], part.get("base_lrs", ()), strict=False)
        for number, (rate, old_base, base) in enumerate(groups):
            then, now = _shape(old_part, float(old_base)), _shape(part, float(base))
            if now is not None:  # another scheduler may have scaled it too
                yield (number, float(rate)), now * (float(rate) / then if then and then > 1e-12 * abs(base) else 1.0)


def _shape(state: Mapping[str, Any], base: float) -> float | None:
    """The closed form of those schedulers of torch that have a length or milestones; None for any other."""
    match state:
        case {"T_max": length, "eta_min": least, "last_epoch": step} if length:
            return float(least + (base - least) * (1 + math.cos(math.pi * step / length)) / 2)
        case {"total_iters": length, "power": power, "last_epoch": step} if length:
            return float(base * (1 - min(step / length, 1)) ** power)
        case {"total_iters": length, "start_factor": first, "end_factor": last, "last_epoch": step} if length:
            return float(base * (first + (last - first) * min(step / length, 1)))
        case {"total_iters": length, "factor": factor, "last_epoch": step}:
            return float(base * (factor if step < length else 1))
        case {"milestones": Counter() as milestones, "gamma": gamma, "last_epoch": step}:
            return float(base * gamma ** sum(each <= step for each in milestones.elements()))
        case {"step_size": length, "gamma": gamma, "last_epoch": step} if length:
            return float(base * gamma ** (step // length))
    return None


def has_advanced(then: Tree, now: Tree) -> bool:
    """Whether a scheduler is at another step when the set-up is over, as after the script's own checkpoint."""
    old = dict(leaves(then["schedulers"], ()))
    return any(path[-1] in _POSITIONS and old.get(path, each) != each for path, each in leaves(now["schedulers"], ()))


def leaves(node: Any, path: Path, *, tensors: bool = True) -> Iterator[tuple[Path, Any]]:
    """The numbers and strings below a node, each with its path. tensors: also those with one element."""
    if isinstance(node, Tensor):
        if tensors and node.numel() == 1:
            yield path, node.item()
    elif isinstance(node, Counter) and path[:1] != ("others",):  # milestones
        yield path, tuple(sorted(node.elements()))
    elif node is None or isinstance(node, int | float | str):
        yield path, node
    elif isinstance(node, Mapping | list | tuple) and path[-1:] != ("params",):
        for key, each in node.items() if isinstance(node, Mapping) else enumerate(node):
            yield from leaves(each, (*path, key), tensors=tensors)


def assigned(node: Any, values: Mapping[Path, Any], path: Path) -> Any:
    """The node with these values at their paths. It stays as it is."""
    if path in values and isinstance(node, Counter):
        return Counter(values[path])
    if path in values:
        return node.new_full(node.shape, values[path]) if isinstance(node, Tensor) else values[path]
    if node is None or not any(each[: len(path)] == path for each in values):
        return node
    if isinstance(node, Mapping):
        return {key: assigned(each, values, (*path, key)) for key, each in node.items()}
    return type(node)(assigned(each, values, (*path, number)) for number, each in enumerate(node))


def name_of(path: Path) -> str:
    """As a script would write it."""
    kind, owner, *steps = path
    inner = "".join(f"[{each}]" if isinstance(each, int) else f".{each}" for each in steps)
    return f"`{owner}{'.param_groups' * (kind == 'groups')}{inner}`"
