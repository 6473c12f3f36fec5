"""Turns a scenario's trace into the events to trigger on real processes: joins, kills, store losses, advances.

Real processes race within an advance. So a fault is accepted only if its result is the same in every such race.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import Action, State
from coxless_model.spec.environment import Hardened
from coxless_model.spec.process import Process
from coxless_model.testing.snapshot import snapshot
from coxless_traces.conformance.processes.rank import Seen

DIFFER = "real processes differ from the model"
"""The title of the trace of such a scenario, by which `coxless replay` knows it."""
MOST_PROCESSES = 16
"""The largest job that is replayed with a process for each rank."""
_AFTER_ARRIVING = ("await_barrier", "propose_same_epoch", "sign")


class Join(NamedTuple):
    """Event: the rank asks to take part in the next iteration, as a new process or one that was frozen."""

    rank: int


class Kill(NamedTuple):
    """A scenario event: the rank's process is killed while it trains, waits to join, or has only just started."""

    rank: int


class LoseStore(NamedTuple):
    """Event: the store is killed, and starts again empty."""


@dataclass
class Advance:
    """A scenario event: all running ranks move on to the next iteration, and some may have a fault while they do.

    Each set holds the ranks with one kind of fault. `expected` is the iteration that the model predicts.
    """

    failing: set[int] = field(default_factory=set)
    frozen: set[int] = field(default_factory=set)
    cut: set[int] = field(default_factory=set)
    killed_on_arrival: set[int] = field(default_factory=set)
    killed_as_winner: set[int] = field(default_factory=set)
    expected: Seen = field(default_factory=lambda: Seen(0, (), (), committed=False))


Event = Join | Kill | LoseStore | Advance


def plan(system: Hardened, trace: Trace) -> dict[int, Event]:
    """Convert a scenario's trace to events for real processes: joins, kills, store losses and moves to an iteration.

    Each event is keyed by the number of the trace step that completes it, counted from 1.

    Raises:
        ValueError: Real processes cannot run this scenario.
    """
    if system.setting.variants:
        raise ValueError(f"the library cannot follow a changed protocol ({system.name}): test it on the model alone")
    if system.setting.ranks > MOST_PROCESSES:
        raise CannotRunFreelyError(f"it has {system.setting.ranks} ranks, and the limit is {MOST_PROCESSES}")
    planner = _Planner(system)
    for number, (before, action, after) in enumerate(trace.steps, start=1):
        if (event := planner.follow(before, action, after)) is not None:
            planner.events[number] = event
    return planner.events


class CannotRunFreelyError(ValueError):
    """Raised for a scenario that cannot run on real processes: a race would decide its result, or it is too large."""

    def __init__(self, why: str) -> None:
        super().__init__(f"this scenario cannot run on real processes: {why}. Replay it without processes")
        self.why = why


class _Planner:
    def __init__(self, system: Hardened) -> None:
        self.events: dict[int, Event] = {}
        self._system = system
        self._advances: dict[int, Advance] = defaultdict(Advance)
        """The advances, keyed by the iteration that each ends."""
        self._joining: dict[int, set[int]] = defaultdict(set)
        self._store_lost: set[int] = set()

    def follow(self, before: State, action: Action, after: State) -> Event | None:
        """Take in the next step of the model's trace, and return the event, such as a kill, that the step completes.

        One event on real processes can span many model steps. Returns None for a step that completes none.
        """
        k = before.shared.ghost.decided
        event: Event | None = None
        if action.name == "lose_store":
            self._store_lost.add(k)
            event = LoseStore()
        elif action.name == "crash":
            event = self._crash(action.rank, before, k)
        elif action.name != "restart" and self._system.fair(action) is None:
            self._fault(action, before.ranks[action.rank].processes[0], k)
        elif after.shared.ghost.decided > k:
            job, event = snapshot(self._system, after), self._advances[k]
            event.expected = Seen(job.iteration, job.participants, job.holders, job.committed)
        elif action.rank not in self._joining[k] and any(_asks(p, k) for p in after.ranks[action.rank].processes):
            self._joining[k].add(action.rank)
            event = Join(action.rank)
        for number in (k - 1, k):
            self._refuse_races(number)
        return event

    def _crash(self, rank: int, before: State, k: int) -> Kill | None:
        (p,) = before.ranks[rank].processes
        trains = p.at == "arrive" and p.k == k and not p.signed
        waits = _asks(p, k) and p.at == ("await_full" if k else "read_arrived")
        if trains or waits or p.at == "take_incarnation":
            self._joining[k].discard(rank)
            return Kill(rank)
        if p.member and p.at in _AFTER_ARRIVING and not p.signed:
            self._advances[p.k].killed_on_arrival.add(rank)
        elif p.at == "wake" and (k == 1 or rank not in self._joining[k - 1]):
            self._advances[k - 1].killed_as_winner.add(rank)
        else:
            raise CannotRunFreelyError(
                f"a race decides whether rank {rank} comes to the step {p.at!r}, before which it crashes. "
                "A participant can crash between two advances, or before 'arrive', 'propose_same_epoch' or 'wake'"
            )
        return None

    def _fault(self, action: Action, p: Process, k: int) -> None:
        advance, takes_part = self._advances[k], p.member and p.k == k
        if "wrong suspicion" in action.note and action.op is not None:
            advance.frozen.add(action.op[1][1].rank)
        elif "the step failed" in action.note and takes_part:
            advance.failing.add(action.rank)
        elif "reply lost" in action.note and action.name == "arrive" and takes_part:
            advance.cut.add(action.rank)
        else:
            raise CannotRunFreelyError(
                f"rank {action.rank} has a fault at the step {action.name!r} ({action.note}). "
                "Only a participant that is not suspected can fail its step, or lose a reply, and only that of 'arrive'"
            )

    def _refuse_races(self, k: int) -> None:
        advance, lost = self._advances[k], k in self._store_lost
        if lost and k > 0 and self._joining[k]:
            raise CannotRunFreelyError(
                f"rank {min(self._joining[k])} asks to join in iteration {k}, in which the store is lost, "
                "and a race decides whether the others notice it. Put an advance() between the two"
            )
        if lost and k == 0:
            raise CannotRunFreelyError("the store is lost before the job is founded. Call advance() first")
        if advance.killed_on_arrival and (lost or advance.failing or advance.cut):
            raise CannotRunFreelyError(
                f"rank {min(advance.killed_on_arrival)} crashes at the barrier of iteration {k}, and with the other "
                "faults there a race decides whether it is listed. Put an advance() between them"
            )


def _asks(p: Process, k: int) -> bool:
    """Whether process `p` has asked to join during iteration `k`, and its request is fully written to the store.

    From then on, no decision can miss the request.
    """
    return not p.member and p.signed and p.record is not None and p.record.attention and p.k == k
