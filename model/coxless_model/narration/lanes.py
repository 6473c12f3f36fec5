"""Which process has which lane of a picture.

The store stands between the ranks. A process has a lane of its own; one that starts after another has ended takes over
its lane.
"""

from typing import Any, NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.spec.values import Member

Lane = tuple[int, int]
"""A rank, and 0 for its first lane or 1 for that of a second process beside the first."""
STORE: Lane = (ENVIRONMENT, 0)
AGAIN = " again"
"""Ends the name of the lane of a second process."""


class Lanes(NamedTuple):
    names: tuple[str, ...]
    """From left to right."""
    store: int
    """The place of the store among them."""
    acting: tuple[int, ...]
    """For each step of the run the lane on which it happens."""


def lanes(run: Trace) -> Lanes:
    ranks = range(len(run.states[0].ranks))
    processes = _Processes({rank: [0] for rank in ranks}, {})
    acting = tuple(processes.lane(action, after) for _, action, after in run.steps)
    present = sorted({*((rank, 0) for rank in ranks), *acting} - {STORE})
    middle = (len(present) + 1) // 2
    order = (*present[:middle], STORE, *present[middle:])
    return Lanes(tuple(map(_name, order)), middle, tuple(map(order.index, acting)))


def _name(lane: Lane) -> str:
    return "store" if lane == STORE else f"rank {lane[0]}" + (AGAIN if lane[1] else "")


class _Processes(NamedTuple):
    """The lanes of the processes, as a run goes on."""

    taken: dict[int, list[int]]
    """For each rank the lanes of its processes, in the order of the state."""
    of: dict[Member, Lane]

    def lane(self, action: Action, after: State) -> Lane:
        if action.rank == ENVIRONMENT:
            return STORE
        if action.name == "go_stale" and isinstance(action.result, Member):
            return self.of[action.result]
        if action.name == "mark_dead" and action.op is not None:
            return self.of[action.op[1][1]]
        processes: tuple[Any, ...] | None = getattr(after.ranks[action.rank], "processes", None)
        if processes is None or action.name == "follow":  # the naive protocol has one process for each rank
            return action.rank, 0
        taken = self.taken[action.rank]
        place = int("second process" in action.note)
        if len(processes) > len(taken):
            place = len(taken)
            taken.append(min({0, 1} - {*taken}))
        lane = action.rank, taken[place]
        if len(processes) < len(taken):
            del taken[place]
        elif processes[place].me is not None:
            self.of[processes[place].me] = lane
        return lane
