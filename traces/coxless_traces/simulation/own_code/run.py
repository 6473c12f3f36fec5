"""One run of the user's code: its ranks, the faults that strike them, and the verdict."""

import contextlib
import gc
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, NoReturn

from coxless_model.runs.code_trace import CodeTrace, Event, Fault
from coxless_traces.simulation.machine.scheduler import Killed, Process, Task
from coxless_traces.simulation.network.tcp_store import Server
from coxless_traces.simulation.own_code import interception, properties
from coxless_traces.simulation.own_code.computer import CALL, Computer
from coxless_traces.simulation.own_code.program import Program, UncheckableCodeError
from coxless_traces.simulation.own_code.properties import Entry, History, Property, Violation

NOTICEABLE = 0.1
"""The total delay (s) from which a timeout in the user's code may expire."""
STANDS_STILL = 900.0
"""How long (s) a rank may enter no iteration after the last fault: three of torch's default timeouts."""
AFTERWARDS = 2
"""The number of iterations that each rank has to enter after the last fault."""
LEAD = 5
"""A delay or a downtime ends early once another rank has entered this many iterations during it."""
TICK = 250
"""The simulated time (ms) between two checks of a run's limits."""
MISTAKES = (AssertionError, ArithmeticError, AttributeError, LookupError, NameError, TypeError, ValueError)
"""The exception types that always count as bugs, never as giving up on purpose after a fault."""


class Job(NamedTuple):
    """The program, bounds and properties that all runs of a search share."""

    program: Program
    ranks: int
    restarts: int
    iterations: int
    properties: Sequence[Property] = ()


@dataclass
class Rank:
    number: int
    process: Process = field(init=False)
    restarts: int = 0
    calls: int = 0
    repeats: Counter[object] = field(default_factory=Counter)
    entered: int = 0
    goal: int = 0
    entered_anew: int = 0
    """The number of iterations that the rank has entered since its last start."""
    held: float = 0.0
    crashed: bool = False
    since: tuple[float, int] = (0.0, 0)
    """The time and the turn of its last iteration, or of the end of the last fault."""


class Run:
    """One simulated run of the user's code under given faults. The same faults give the same events.

    Every round of a polling loop is simulated. Two limits, both in thread switches, bound what that costs.

    Args:
        connect: Opens the store that a rank's code gets.
        patience: A rank hangs if it enters no iteration in so many switches for each rank of the job.
        budget: A delay or a downtime ends early after so many switches. `struck` then has its shorter length.
    """

    def __init__(
        self, job: Job, faults: Sequence[Fault], connect: Callable[["Run"], object], patience: int, budget: float
    ) -> None:
        self.job, self._connect, self._patience, self._budget = job, connect, patience, budget
        self.computer, self.server = Computer(self._guarded, self.refuse), Server()
        self.events: list[Event] = []
        self.entries: list[Entry] = []
        self.struck: list[Fault] = []
        self.woken: list[tuple[Task, str, str, Sequence[Any]]] = []
        self.violation: Violation | None = None
        self.out_of_patience = self.over_budget = self._ended = self._returned = False
        self.gave_up = ""
        """The first error with which a rank gave up after a fault. It is no violation."""
        self.ranks = [Rank(number, goal=job.iterations + (1 if faults else 20)) for number in range(job.ranks)]
        self.calls = [0] * job.ranks
        """How many calls of each rank come before the end of its first `job.iterations` iterations."""
        self._faults = {(each.rank, each.call): each for each in faults}
        self._rank_of: dict[Process, Rank] = {}
        self._pending: dict[Callable[[], None], Counter[int]] = {}
        """The faults in progress: the callback that ends each, and the iterations that each rank entered in it."""
        self._calm = self._lost = 0.0
        self._error: BaseException | None = None

    def go(self) -> "Run":
        """Run to the end. Raises UncheckableCodeError."""
        computer, collects = self.computer, gc.isenabled()
        gc.disable()  # a finalizer must not run in the thread of another process
        interception.PRESENT.become(computer)
        try:
            for rank in self.ranks:
                self._start(rank)
            while not self._ended and (self._pending or self._awaited()):
                computer.run(computer.now + TICK / 1000)
                self._check_progress()
        finally:
            computer.close()
            if collects:
                gc.enable()
        if self._error is not None:
            raise self._error
        return self

    def trace(self) -> CodeTrace:
        job, verdict = self.job, self.violation or Violation("", "")
        return CodeTrace(job.program.name, job.ranks, job.restarts, job.iterations, *verdict, self.struck, self.events)

    def _start(self, rank: Rank) -> None:
        own = {"RANK": rank.number, "LOCAL_RANK": rank.number, "WORLD_SIZE": self.job.ranks}
        variables = {**self.computer.real_environment, **{name: str(value) for name, value in own.items()}}
        rank.process = self.computer.process(f"rank{rank.number}", partial(self._main, rank), variables)
        rank.entered_anew, self._rank_of[rank.process] = 0, rank
        rank.repeats.clear()

    def _main(self, rank: Rank) -> None:
        program = self.job.program
        train = program.load(self.computer.own[rank.process].modules)
        if not callable(train):
            self.refuse(f"has no function {program.function}: name one that it defines at its top level")
        loop = train(self._connect(self), rank.number, self.job.ranks)
        if not hasattr(loop, "__next__"):
            getattr(loop, "close", bool)()  # a coroutine would warn that nobody has awaited it
            self.refuse("is no plain generator: let it `yield` the number of each iteration that it enters")
        with contextlib.closing(loop) if isinstance(loop, Generator) else contextlib.nullcontext():
            for value in loop:
                self._enter(rank, value, getattr(loop, "gi_frame", None))
                self.computer.block(CALL)
        self._ends(rank, "returns")

    def _ends(self, rank: Rank, how: str) -> None:
        self._returned = True
        self._note(rank, "ends", how)
        self.computer.kill(rank.process, 0)

    def _guarded(self, target: Callable[[], object]) -> None:
        """Run the body of a simulated thread, and classify any exception that it raises."""
        try:
            target()
        except Killed:
            raise
        except KeyboardInterrupt as error:
            self._stop(error=error)
        except BaseException as error:  # noqa: BLE001  (it is the user's)
            if not self.computer.over:
                self._raised(self._rank_of[self.computer.running()], error)

    def _raised(self, rank: Rank, error: BaseException) -> None:
        is_main = self.computer.current is rank.process.tasks[0]
        if isinstance(error, SystemExit) and not (is_main and error.code):
            return self._ends(rank, "exits") if is_main else None
        frames = list(traceback.walk_tb(error.__traceback__))[::-1]
        places = [self._where(frames), *(self._where([each], own_only=True) for each in frames)]
        where = ", called from ".join(dict.fromkeys(filter(None, places)))
        told = f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]:.200}".removesuffix(": ")
        timed_out = any(each in f"{told} {error.__context__!r}".lower() for each in ("timeout", "timed out"))
        self._note(rank, "ends", f"raises {told}", places[0])
        slow = self._noticed(self._lost) and (self._pending or self.computer.now - self._calm <= self._lost)
        if (slow or self.gave_up or self._is_late(rank)) and not isinstance(error, MISTAKES):
            self.gave_up = self.gave_up or f"{told}, at {where}"
            self.computer.kill(rank.process, 1)
        elif timed_out and not isinstance(error, MISTAKES):
            self._stop(Violation(properties.PROGRESS, f"rank {rank.number} gives up at {where}, with {told}"))
        elif self.struck or (self.entries and isinstance(error, AssertionError)):
            self._stop(Violation(properties.NO_ERROR, f"rank {rank.number} raises {told}, at {where}"))
        else:
            wrong = f"rank {rank.number} raises without any fault, so mend this first: {told}"
            failed = UncheckableCodeError(f"{where or self.job.program.name}: {wrong}")
            failed.__cause__ = error
            self._stop(error=failed)

    def refuse(self, what: str) -> NoReturn:
        """End the search with an UncheckableCodeError. `what` completes the sentence "the code ..."."""
        where = self._where(traceback.walk_stack(sys._getframe()), own_only=True) or self.job.program.name
        self._stop(error=UncheckableCodeError(f"{where}: the code {what}"))

    def _stop(self, violation: Violation | None = None, error: BaseException | None = None) -> NoReturn:
        if not self._ended and not self.computer.over:
            self._ended, self.violation, self._error = True, violation, error
        self.computer.park(everybody=True)

    def _where(self, frames: Any, *, own_only: bool = False) -> str:
        modules = self.computer.own[self.computer.running()].modules
        return self.job.program.where(frames, modules, own_only=own_only)

    def _note(self, rank: Rank, kind: str, what: str, where: str = "", *call: Any) -> None:
        self.events.append(Event(round(self.computer.now, 4), rank.number, kind, what, where, *call))

    # --- the steps of the code

    def before_call(self, name: str, arguments: Sequence[Any]) -> str:
        """Let other threads run before a store call, and inject any due fault. Returns the call's `file:line`."""
        self.computer.block(CALL)
        rank, where = self._rank_of[self.computer.running()], self._where(traceback.walk_stack(sys._getframe()))
        call = where, name, str(arguments[:1])
        rank.repeats[call] += 1
        if rank.repeats[call] <= 2:
            rank.calls += 1
            if rank.entered < self.job.iterations:
                self.calls[rank.number] = rank.calls
            if fault := self._faults.get((rank.number, rank.calls - 1)):
                self._strike(rank, fault, where, name)
        return where

    def record(
        self, kind: str, what: str, where: str, arguments: Sequence[Any], reply: object = None, *, changed: bool = False
    ) -> None:
        """Note an event at the store, and wake those whose wait it ends. Check the properties if it has `changed`."""
        self._note(self._rank_of[self.computer.running()], kind, what, where, arguments, reply)
        woken, self.woken = self.woken, []
        for task, *call in woken:
            if task.process.code is None:
                self._note(self._rank_of[task.process], "wakes", *call)  # type: ignore[arg-type]
                self.computer.wake(task)
        if changed:
            self.computer.sleeps.pop(self.computer.current, None)
            self._check_own()

    def _enter(self, rank: Rank, value: object, frame: Any) -> None:
        where = self._where([(frame, frame.f_lineno)] if frame else [])
        try:
            new = properties.entry_of(rank.number, rank.restarts, value)
        except (TypeError, ValueError):
            wanted = "yield the number of the iteration, or the number and the ranks that take part"
            self._stop(error=UncheckableCodeError(f"{where}: the code yields {value!r:.60}: {wanted}"))
        together = "" if new.participants is None else f" with the ranks {list(new.participants)}"
        self._note(rank, "enters", f"enters iteration {new.number}{together}", where)
        suspects = self._noticed(sum(each.held for each in self.ranks))
        alive = [each for each in self.ranks if each.process.code is None]
        settled = [each for each in alive if not each.crashed or each.entered_anew > 1]  # the first may be to catch up
        witnessed = any(each.entered and not self._is_disturbed(each) for each in self.ranks)
        if suspects and new.participants and (self._pending or any(each.crashed for each in self.ranks)):
            witnessed = False  # a held-up rank may have left out the healthy ones
        expected = [] if suspects else [each.number for each in settled]
        if found := properties.violation(self.entries, new, expected, witnessed):
            self._stop(found)
        self.entries.append(new)
        self._check_own()
        rank.entered, rank.entered_anew = rank.entered + 1, rank.entered_anew + 1
        rank.since = self.computer.now, self.computer.turns
        rank.repeats.clear()
        self.computer.sleeps.pop(self.computer.current, None)
        for end, meanwhile in list(self._pending.items()):
            meanwhile[rank.number] += 1
            if meanwhile[rank.number] >= LEAD:
                end()
        if not self._pending and not self._awaited():
            self._stop()

    def _check_own(self) -> None:
        if self.job.properties:
            history = History(tuple(self.entries), dict(self.server.data))
            try:
                with interception.outside(self.computer):
                    found = properties.own_violation(self.job.properties, history)
            except BaseException as error:  # noqa: BLE001  (a mistake in a property must not reach the code)
                self._stop(error=error)
            if found:
                self._stop(found)

    # --- faults, and progress after them

    def _strike(self, rank: Rank, fault: Fault, where: str, name: str) -> None:
        computer, process, task, began = self.computer, rank.process, self.computer.current, self.computer.now
        index, seconds, crashes = len(self.events), fault.milliseconds / 1000, fault.kind == "crash"
        number, turns = len(self.struck), computer.turns
        self.struck.append(fault)

        def end() -> None:
            if self._pending.pop(end, None) is None:
                return
            self._lost -= seconds - (computer.now - began)
            if crashes:
                rank.restarts += 1
                self._note(rank, "restart", "starts again")
                self._start(rank)
            else:
                self.events[index] = self.events[index]._replace(what=held(computer.now - began))
                computer.thaw(process) if fault.kind == "pause" else None
                computer.wake(task)  # type: ignore[arg-type]
            self._calms()

        def tick(passed: int) -> None:
            if passed == fault.milliseconds or end not in self._pending:
                end()
            elif computer.turns - turns > self._budget:
                self.over_budget, self.struck[number] = True, fault._replace(milliseconds=passed)
                end()
            else:
                then = min(passed + TICK, fault.milliseconds)
                computer.call_at(began + then / 1000, partial(tick, then))

        def held(seconds: float) -> str:
            return f"is {'paused, with all threads,' if fault.kind == 'pause' else 'delayed'} for {seconds:.3f} s"

        for_good = crashes and sum(each.kind == "crash" for each in self.struck) > self.job.restarts
        crash = f"crashes before its {name}" + ", and no restart is left" * for_good
        self._note(rank, fault.kind, crash if crashes else held(seconds), where)
        if not for_good:
            self._pending[end], self._lost = Counter(), self._lost + seconds
            first = min(TICK, fault.milliseconds)
            computer.call_at(began + first / 1000, partial(tick, first))
        if crashes:
            rank.crashed = True
            self._calms()
            computer.kill(process)
            computer.park()
        rank.held += seconds
        process.frozen |= fault.kind == "pause"
        while end in self._pending:
            computer.block()

    def _calms(self) -> None:
        self._calm = self.computer.now
        for rank in self.ranks:
            rank.goal, rank.since = max(rank.goal, rank.entered + AFTERWARDS), (self._calm, self.computer.turns)

    def _noticed(self, seconds: float) -> bool:
        return seconds >= NOTICEABLE and self.computer.has_measured_time

    def _is_disturbed(self, rank: Rank) -> bool:
        return rank.crashed or self._noticed(rank.held)

    def _is_late(self, rank: Rank) -> bool:
        """Whether a fault has hit this rank and another has already finished, so that it may be unable to rejoin."""
        return self._returned and self._is_disturbed(rank)

    def _awaited(self) -> list[Rank]:
        """The ranks that have iterations left to enter."""
        return [each for each in self.ranks if each.process.code is None and each.entered < each.goal]

    def _check_progress(self) -> None:
        computer = self.computer
        for rank in [] if self._pending or self._ended else self._awaited():
            waited, turns = computer.now - rank.since[0], computer.turns - rank.since[1]
            cut = turns > self._patience * self.job.ranks and waited > min(2 * computer.longest_sleep, STANDS_STILL)
            if cut or waited > STANDS_STILL + 10 * computer.longest_sleep:
                self._ended = True
                if not self.gave_up and not self._is_late(rank):
                    main = rank.process.tasks[0].greenlet
                    assert main is not None
                    at = self.job.program.where(traceback.walk_stack(main.gr_frame), computer.own[rank.process].modules)
                    after = " after the last fault" if self.struck else ""
                    wrong = f"rank {rank.number} is stuck at {at}: it enters no iteration in {waited:.0f} s{after}"
                    wrong += ". The run is cut short there, so a longer timeout could still end this wait" * cut
                    self.out_of_patience, self.violation = cut, Violation(properties.PROGRESS, wrong)
                    return
