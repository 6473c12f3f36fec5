"""What becomes of the hyperparameters that a user has changed before a resume. It does no I/O.

It is a three-way merge of what the set-up built then, what the training made of that, and what the set-up builds now.
Each is a tree with "groups", the parameter groups of each optimizer, and "schedulers", the `state_dict` of each.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.pytorch.private import LAST_RATES, STEP_COUNT

Tree = Mapping[str, Any]
Path = tuple[Any, ...]

_SHOWN = 6
_DERIVED = ("params", "param_names", LAST_RATES, "base_lrs", "initial_lr")
"""These follow from others, so no message names them."""
_POSITIONS = ("last_epoch", STEP_COUNT)


class Change(NamedTuple):
    """A hyperparameter to which the set-up gives another value than before."""

    name: str
    was: object
    now: object
    applies: bool


def merged(then: Tree, saved: Tree, now: Tree, *, applies: bool = True) -> tuple[Tree, list[Change]]:
    """Return the state to load, and the changes.

    A value that the training has left alone takes the new one. A learning rate that it has changed is scaled as its
    base rate is. Nothing applies if a scheduler has advanced in the set-up, as by the script's own checkpoint.
    """
    old, new, trained = dict(leaves(then, ())), dict(leaves(now, ())), dict(leaves(saved, ()))
    changed = [path for path in new if path in old and path in trained and repr(old[path]) != repr(new[path])]
    applies = applies and not has_advanced(then, now)
    values = {path: new[path] for path in changed if applies and trained[path] == old[path]}
    rates = {}
    for path in (path for path in trained if path[0] == "groups" and path[3:] == ("lr",)):
        base = (*path[:3], "initial_lr") if (*path[:3], "initial_lr") in new else path
        if base in changed:
            if applies and old[base] and None not in (trained[path], new[base]):
                values[path] = new[base] if trained[path] == old[base] else trained[path] / old[base] * new[base]
                rates[trained[path]] = values[path]
            old[path], new[path] = old[base], new[base]  # a warm-up begins at 0 with any rate
            changed = [path, *(each for each in changed if each != path)]
    for old_rate, new_rate in _rescheduled(saved["schedulers"], assigned(saved, values, ())["schedulers"]):
        rates[old_rate] = new_rate
        values |= {path: new_rate for path, each in trained.items() if path[3:] == ("lr",) and each == old_rate}
    values |= {path: rates[each] for path, each in trained.items() if LAST_RATES in path and each in rates}
    named = [path for path in changed if not set(path[2:]).intersection(_DERIVED + _POSITIONS)]
    changes = [Change(name_of(path), old[path], new[path], path in values) for path in sorted(named, key=repr)]
    return assigned(saved, values, ()), changes


def _rescheduled(saved: Any, new: Any) -> Iterator[tuple[float, float]]:
    """Each saved rate that a schedule of another length replaces, with its value there.

    These schedulers compute a rate from the last one, so after their end a longer schedule would stay at 0.
    """
    if saved is new or isinstance(saved, Counter) or not isinstance(saved, Mapping | list):
        return
    for key in saved if isinstance(saved, Mapping) else range(len(saved)):
        yield from _rescheduled(saved[key], new[key])
    if isinstance(saved, Mapping) and saved.get("last_epoch", 0) > 0 and {LAST_RATES, "base_lrs"} <= saved.keys():
        for rate, old_base, base in zip(saved[LAST_RATES], saved["base_lrs"], new["base_lrs"], strict=False):
            then, now = _shape(saved, float(old_base)), _shape(new, float(base))
            if then is not None and now is not None:  # another scheduler may have scaled it too
                yield float(rate), now * (float(rate) / then if then > 1e-12 * abs(base) else 1.0)


def _shape(state: Mapping[str, Any], base: float) -> float | None:
    """The rate of `CosineAnnealingLR`, `PolynomialLR` or `LinearLR`; None for any other scheduler."""
    match state:
        case {"T_max": length, "eta_min": least, "last_epoch": step} if length:
            return float(least + (base - least) * (1 + math.cos(math.pi * step / length)) / 2)
        case {"total_iters": length, "power": power, "last_epoch": step} if length:
            return float(base * (1 - min(step / length, 1)) ** power)
        case {"total_iters": length, "start_factor": first, "end_factor": last, "last_epoch": step} if length:
            return float(base * (first + (last - first) * min(step / length, 1)))
    return None


def has_advanced(then: Tree, now: Tree) -> bool:
    """Whether a scheduler is at another step when the set-up is over, as after the script's own checkpoint."""
    old = dict(leaves(then, ()))
    return any(path[-1] in _POSITIONS and old.get(path, each) != each for path, each in leaves(now, ()))


def listed(changes: Sequence[Change]) -> str:
    """The changes, for a message."""
    told = ", ".join(f"{each.name} (was {each.was!r}, is {each.now!r})" for each in changes[:_SHOWN])
    return told + f" and {len(changes) - _SHOWN} more" * (len(changes) > _SHOWN)


def leaves(node: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    """The numbers and strings below a node, each with its path."""
    if isinstance(node, Tensor):
        if node.numel() == 1:
            yield path, node.item()
    elif isinstance(node, Counter):  # milestones
        yield path, tuple(sorted(node.elements()))
    elif node is None or isinstance(node, int | float | str):
        yield path, node
    elif isinstance(node, Mapping | list | tuple) and path[-1:] != ("params",):
        for key, each in node.items() if isinstance(node, Mapping) else enumerate(node):
            yield from leaves(each, (*path, key))


def assigned(node: Any, values: Mapping[Path, Any], path: Path) -> Any:
    """The node with these values at their paths. It stays as it is."""
    if path in values and isinstance(node, Counter):
        return Counter(values[path])
    if path in values:
        return node.new_full(node.shape, values[path]) if isinstance(node, Tensor) else values[path]
    if not any(each[: len(path)] == path for each in values):
        return node
    if isinstance(node, Mapping):
        return {key: assigned(each, values, (*path, key)) for key, each in node.items()}
    return type(node)(assigned(each, values, (*path, number)) for number, each in enumerate(node))


def name_of(path: Path) -> str:
    """As a script would write it."""
    kind, owner, *steps = path
    inner = "".join(f"[{each}]" if isinstance(each, int) else f".{each}" for each in steps)
    return f"`{owner}{'.param_groups' * (kind == 'groups')}{inner}`"
