"""Fits the saved parameter groups to an optimizer that the user has given other parameters. It does no I/O."""

from collections.abc import Sequence
from typing import Any

from coxless._internal.state.originals import IN_PLACE
from coxless.savepoints.rank.loops.engine import Tree

_MEMBERS = ("params", "param_names")


class Members(tuple[tuple[str | None, ...], ...]):
    """The names of the parameters in each group of an optimizer."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"{' + '.join(str(len(each)) for each in self)} tensors"


def members(settings: Tree) -> dict[str, Members]:
    """Return those of each optimizer."""
    return {
        name: Members(tuple(sorted(each["params"], key=str)) for each in own)
        for name, own in settings["groups"].items()
    }


def regrouped(settings: Tree, name: str, now: Tree) -> Tree:
    """Return the settings with the groups that this optimizer has now.

    A group goes on from the old one that had a parameter of it. A new one goes on from the first, so that the merge
    gives it its own hyperparameters, at the first one's place in the schedule.
    """
    old, new = settings["groups"][name], now["groups"][name]
    homes = {each: number for number, group in enumerate(old) for each in group["params"]}
    sources = [
        next((homes[each] for each in group["params"] if each in homes), number if len(old) == len(new) else 0)
        for number, group in enumerate(new)
    ]
    groups = [
        old[source] | {key: group[key] for key in _MEMBERS if key in group}
        for source, group in zip(sources, new, strict=True)
    ]
    schedulers = _stretched(settings["schedulers"], now["schedulers"], len(old), sources)
    in_place = {other: each for other, each in settings.get(IN_PLACE, {}).items() if other != name}  # by old indices
    return settings | {"groups": settings["groups"] | {name: groups}, "schedulers": schedulers, IN_PLACE: in_place}


def _stretched(state: Any, now: Any, count: int, sources: Sequence[int]) -> Any:
    """Give the schedulers' lists, such as `base_lrs`, an entry for each new group. count: of the old groups."""
    if type(state) is dict and type(now) is dict:
        return {key: _stretched(each, now.get(key), count, sources) for key, each in state.items()}
    if type(state) is list and type(now) is list:
        if len(state) == len(now):
            return [_stretched(*pair, count, sources) for pair in zip(state, now, strict=True)]
        if (len(state), len(now)) == (count, len(sources)):
            return [state[each] for each in sources]
    return state
