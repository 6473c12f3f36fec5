"""Triggers the events of a scenario on real processes in order, and compares the ranks' reports with the model."""

import math
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path

from coxless_model.checker.results import Trace
from coxless_model.spec.environment import Hardened
from coxless_model.testing.run import Failure
from coxless_traces.conformance.processes.plan import DIFFER, Advance, Event, Join, Kill, LoseStore, plan
from coxless_traces.conformance.processes.rank import HELD, PASSED, Mailbox, Order, Seen, take_part
from coxless_traces.testkit.crew import Launch, launched, loadable
from coxless_traces.testkit.faults import Fault, cut_at, kill_at, lose_store_at
from coxless_traces.testkit.fork_server import ForkServer
from coxless_traces.testkit.rank import Job

ANSWER_LIMIT = 60.0
"""How long (s) a rank may take for an order."""
_SILENCE, _LONG_SILENCE = timedelta(seconds=3), timedelta(seconds=30)
"""Heartbeat timeouts: short if the scenario waits for one, else long, so that load causes no false suspicion."""


class _Differs(Exception):
    """The real processes have behaved differently from the model."""


def run_on_processes(
    processes: ForkServer, system: Hardened, trace: Trace, say: Callable[[str], object] = lambda _: None
) -> Failure | None:
    """Run a scenario with a real process for each rank, and return the first difference from the model, or None.

    Args:
        processes: The fork server that starts the ranks and a new TCPStore.
        system: The model of the protocol, configured for the scenario.
        trace: The scenario's steps in that model.
        say: Called with a line of text for each event, such as a kill.

    Raises:
        ValueError: Real processes cannot run this scenario. This is raised before any process starts.
    """
    events = plan(system, trace)
    faults = tuple(fault for step, event in events.items() for fault in _faults(step, event))
    silent = any(isinstance(it, LoseStore) or (isinstance(it, Advance) and it.frozen) for it in events.values())
    with tempfile.TemporaryDirectory(prefix="coxless-replay-") as folder:
        rank = partial(take_part, Path(folder), system.setting.min_ranks, _SILENCE if silent else _LONG_SILENCE)
        job = Job(loadable(rank), tuple(sys.path), faults, ends_quickly=True)
        conductor = _Conductor(processes, Path(folder), system.setting.ranks, say)
        turns = conductor.conduct(events)
        with launched(processes, system.setting.ranks, job, Launch(len(faults) + 1, say=lambda _: None)) as ranks:
            try:
                wrong = ranks.run(math.inf, partial(next, turns, None))
            except _Differs as error:
                wrong = str(error)
    if not wrong:
        return None
    prefix = Trace(trace.states[: conductor.step + 1], trace.actions[: conductor.step])
    return Failure(prefix, DIFFER, wrong, store="tcp", whole=trace, processes=True)


def _faults(step: int, event: Event) -> Iterator[Fault]:
    match event:
        case Kill(rank):
            yield kill_at(f"place.step@{step}", rank)
        case LoseStore():
            yield lose_store_at(f"place.step@{step}", 0)
        case Advance(expected=Seen(iteration=decided)):
            yield from (cut_at(f"arrive@{decided - 1}", rank) for rank in event.cut)
            yield from (kill_at(f"arrive@{decided - 1}", rank) for rank in event.killed_on_arrival)
            yield from (kill_at(f"won@{decided}", rank) for rank in event.killed_as_winner)


class _Conductor:
    """Drives the real processes of a scenario: sends each rank its commands, and compares its reports with the model.

    The methods are generators that yield whenever they wait for a report. A killed rank gets a new process at once,
    which stays idle until the scenario restarts that rank.
    """

    def __init__(self, processes: ForkServer, folder: Path, ranks: int, say: Callable[[str], object]) -> None:
        self.step = 0
        """The number of the model's step that the current event ends with."""
        self._processes, self._folder, self._say = processes, folder, say
        self._reports = [Mailbox(folder, f"from{rank}") for rank in range(ranks)]
        self._pids: dict[int, int] = {}
        self._orders: dict[int, Mailbox] = {}
        self._participants: set[int] = set()
        self._joiners: set[int] = set()

    def conduct(self, events: Mapping[int, Event]) -> Iterator[None]:
        everybody = range(len(self._reports))
        yield from self._await(everybody)
        for self.step, event in events.items():
            match event:
                case Join(rank):
                    self._processes.signal(self._pids[rank], signal.SIGCONT)
                    self._orders[rank].put(Order("advance", hold="joiner"))
                    yield from self._await([rank], HELD)
                    self._joiners.add(rank)
                    self._say(f"rank {rank} asks to join")
                case Kill(rank):
                    self._orders[rank].put(Order("pass", self.step))
                    yield from self._await_death([rank], "")
                case LoseStore():
                    self._orders[0].put(Order("pass", self.step))
                    yield from self._await([0], PASSED)
                    self._say("the store is killed, and starts again empty")
                case Advance():
                    yield from self._advance(event)
        for rank in everybody:
            self._orders[rank].put(Order("end"))

    def _advance(self, event: Advance) -> Iterator[None]:
        def order(ranks: Iterable[int], *, hold: bool = False) -> None:
            for rank in ranks:
                self._orders[rank].put(Order("advance", 0, rank not in event.failing, "participant" if hold else None))

        for rank in sorted(event.frozen):
            self._processes.signal(self._pids[rank], signal.SIGSTOP)
            self._participants.discard(rank)
            self._say(f"rank {rank} is frozen with SIGSTOP")
        # These stay counted at the barrier, so the last of the others finds it full.
        order(event.killed_on_arrival)
        yield from self._await_death(event.killed_on_arrival, " at the barrier")
        if event.killed_as_winner:
            others = self._participants - event.killed_as_winner
            order(others, hold=True)
            yield from self._await(others, HELD)
            order(event.killed_as_winner)
            yield from self._await_death(event.killed_as_winner, " as the winner")
        # In the model a joiner decides only if no participant does.
        for ranks in (self._participants, self._joiners):
            order(ranks)
            yield from self._await(ranks, event.expected)
        self._participants, self._joiners = self._participants | self._joiners, set()
        self._say(_in_words(event.expected))

    def _await_death(self, ranks: Iterable[int], where: str) -> Iterator[None]:
        yield from self._await(ranks)
        for rank in sorted(ranks):
            self._participants.discard(rank)
            self._joiners.discard(rank)
            self._say(f"rank {rank} is killed with SIGKILL{where}")

    def _await(self, ranks: Iterable[int], expected: object = None) -> Iterator[None]:
        """Yield until each of `ranks` has sent the report `expected`, and raise on another report or a timeout.

        If `expected` is None, each rank has to report the id of a new process, which then gets that rank's commands.
        """
        for rank in sorted(ranks):
            until = time.monotonic() + ANSWER_LIMIT
            while (report := self._reports[rank].get()) is None:
                if time.monotonic() > until:
                    raise _Differs(f"rank {rank} has not come to this in {ANSWER_LIMIT:g} s: {_in_words(expected)}")
                yield
            if expected is None and isinstance(report, int):
                self._pids[rank], self._orders[rank] = report, Mailbox(self._folder, f"to{report}")
            elif report != expected:
                raise _Differs(f"rank {rank}\n  - model    {_in_words(expected)}\n  + library  {_in_words(report)}")


def _in_words(report: object) -> str:
    if isinstance(report, Seen):
        update = "committed" if report.committed else "not committed"
        return (
            f"iteration {report.iteration}: participants {list(report.participants)}, "
            f"holders {list(report.holders)}, the last update is {update}"
        )
    return {HELD: "it has signed at the barrier", PASSED: "it goes on"}.get(str(report), "a new process has started")
