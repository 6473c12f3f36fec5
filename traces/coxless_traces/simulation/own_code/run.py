"""One run of the user's code: its ranks, the faults that strike them, and the verdict."""

import contextlib
import gc
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Collection, Generator, Sequence
from functools import partial
from typing import Any, NoReturn

from coxless.protocol.variables import AUTH_TOKEN, AUTH_TOKEN_PATH
from coxless_model.runs.code_trace import CodeTrace, Event, Fault
from coxless_traces.simulation.machine.scheduler import Killed, Process, Task
from coxless_traces.simulation.network.tcp_store import Server
from coxless_traces.simulation.own_code import interception, properties
from coxless_traces.simulation.own_code.computer import CALL, Computer, Environment
from coxless_traces.simulation.own_code.excuses import AHEAD, GAVE_UP, MISSED_THE_END, STORE_LOST, Baseline, Excuses
from coxless_traces.simulation.own_code.job import Job, Rank, Trial
from coxless_traces.simulation.own_code.program import UncheckableCodeError
from coxless_traces.simulation.own_code.properties import Entry, History, Violation
from coxless_traces.simulation.own_code.timing import CountedTime, HiddenTime

NOTICEABLE = 0.1
"""The total delay (s) from which a timeout in the user's code may expire."""
STANDS_STILL = 900.0
"""How long (s) a rank may enter no iteration after the last fault: three of torch's default timeouts."""
AFTERWARDS = 2
"""The number of iterations that each rank has to enter after the last fault."""
FURTHER, TO_THE_END = 20, 200
"""How many more iterations the run without faults has: usually, and if the store ends with rank 0."""
LEAD = 5
"""A delay or a downtime ends early once another rank has entered this many iterations during it."""
TICK = 250
"""The simulated time (ms) between two checks of a run's limits."""
MISTAKES = (AssertionError, ArithmeticError, AttributeError, LookupError, NameError, TypeError, ValueError)
"""The exception types that always count as bugs, never as giving up on purpose after a fault."""


class Run:
    """One simulated run of the user's code under given faults. The same faults give the same events.

    Every round of a polling loop is simulated. Two limits, both in thread switches, bound what that costs.

    Args:
        connect: Opens the store that a rank's code gets.
        patience: A rank hangs if it enters no iteration in so many switches for each rank of the job.
        budget: A delay or a downtime ends early after so many switches. `struck` then has its shorter length.
        baseline: None in the run without faults.
    """

    def __init__(
        self,
        job: Job,
        faults: Sequence[Fault],
        connect: Callable[[Run], object],
        patience: int,
        budget: float,
        baseline: Baseline | None,
        trial: Trial,
    ) -> None:
        self.job, self._connect, self._patience, self._budget = job, connect, patience, budget
        self._baseline, self._trial, self.excuses = baseline, trial, Excuses(trial.denied)
        self.computer, self.server = Computer(self), Server()
        if baseline is None:
            self.computer.time = CountedTime(self.computer, self.line)
        elif trial.hides_time:
            self.computer.time = HiddenTime(self.computer, self.line, baseline.waits)
        self.events: list[Event] = []
        self.entries: list[Entry] = []
        self.struck: list[Fault] = []
        self.woken: list[tuple[Task, str, str, Sequence[Any]]] = []
        self.violation: Violation | None = None
        self.out_of_patience = self.over_budget = self.returned = self.is_stuck = self._ended = False
        self.fatal: tuple[int, int] | None = None
        """The timeout of the store at which the first rank gave up, as in `Trial.endless`."""
        self.callers: set[str] = set()
        """The modules that have called the store. Only the run without faults notes them."""
        further = 1 if faults else TO_THE_END if job.store_in_rank_0 else FURTHER
        self.ranks = [Rank(number, goal=job.iterations + further) for number in range(job.ranks)]
        self._gave_up = ""
        """The excuse with which the first rank has given up. It also covers those that then wait for that rank."""
        self._is_repeat = False
        self._faults = {(each.rank, each.call): each for each in faults}
        self._rank_of: dict[Process, Rank] = {}
        self._pending: dict[Callable[[], None], Counter[int]] = {}
        """The faults in progress: the callback that ends each, and the iterations that each rank entered in it."""
        self._calm = self._lost = self._longest = 0.0
        self._error: BaseException | None = None

    def go(self) -> Run:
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
        bounds = job.ranks, job.restarts, job.iterations
        flags = job.store_in_rank_0, job.drops_late_ranks
        return CodeTrace(job.program.name, *bounds, *verdict, self.struck, self.events, *flags)

    def baseline(self) -> Baseline:
        assert isinstance(self.computer.time, CountedTime)
        highest = max((each.number for each in self.entries), default=0)
        return Baseline(self.computer.time.most, self._longest, highest, self.returned)

    def runs_the_store(self) -> bool:
        """Whether the store is in the current process."""
        return self.job.store_in_rank_0 and self._current().number == 0

    def _current(self) -> Rank:
        return self._rank_of[self.computer.running()]

    def _start(self, rank: Rank) -> None:
        own = {"RANK": rank.number, "LOCAL_RANK": rank.number, "WORLD_SIZE": self.job.ranks}
        variables = Environment(self.computer.real_environment | {name: str(value) for name, value in own.items()})
        # Else `coxless.join` might make the user's real key, from random numbers that are the same for everybody.
        variables[AUTH_TOKEN] = "the token of each simulated job"
        variables.pop(AUTH_TOKEN_PATH, None)
        rank.process = self.computer.process(f"rank{rank.number}", partial(self._main, rank), variables)
        rank.entered_anew, rank.timed_out, self._rank_of[rank.process] = 0, None, rank
        if self.job.store_in_rank_0 and rank.number == 0:
            rank.process.at_end.append(self.server.kill)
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
                self.computer.idle(CALL)
        self._ends(rank, "returns")

    def _ends(self, rank: Rank, how: str, *, at_once: bool = False) -> None:
        if self._ends_early(rank):
            wrong = f"rank {rank.number} {how} before iteration {self._highest() + 1}, and without a fault it goes on"
            violation = Violation(properties.PROGRESS, wrong)
            if not self._gives_up(rank, violation):
                self._note_end(rank, how)
                self._stop(violation)
        self.returned = True
        if self.runs_the_store() and not at_once:
            interception.finalize(self.computer)
        self._note_end(rank, how)
        self.computer.kill(rank.process, 0)
        if self._trial.endless:
            self._stop()

    def _ends_early(self, rank: Rank) -> bool:
        """Whether the rank gives up by ending. A job may also end sooner by its own rule, as after a fixed time."""
        usual = self._baseline
        if usual is None or rank.crashed or self._highest() >= usual.highest:
            return False
        return not usual.ends or self._has_just_timed_out(rank)

    def _has_just_timed_out(self, rank: Rank) -> bool:
        return rank.timed_out is not None and self.computer.now - rank.timed_out < NOTICEABLE

    def _highest(self) -> int:
        return max((each.number for each in self.entries), default=-1)

    def _note_end(self, rank: Rank, how: str, where: str = "") -> None:
        self._note(rank, "ends", how + ", and the store ends with it" * self.runs_the_store(), where)

    def exit_at_once(self, code: int) -> NoReturn:
        """End the current process as `os._exit` does: with all threads, and without any `finally`."""
        rank, where = self._current(), self.line()
        if code:
            self._fails(rank, SystemExit(code), f"exits at once with code {code}", [where])
        else:
            self._ends(rank, "exits at once", at_once=True)
        self.computer.park()

    def guarded(self, target: Callable[[], object]) -> None:
        """Run the body of a simulated thread, and classify any exception that it raises."""
        try:
            try:
                target()
            except SystemExit as error:  # here, since the end of a process may still run the user's code
                is_main = self.computer.current is self.computer.running().tasks[0]
                if is_main and error.code:
                    raise
                if is_main:
                    self._ends(self._current(), "exits")
        except Killed:
            raise
        except KeyboardInterrupt as error:
            self._stop(error=error)
        except BaseException as error:  # noqa: BLE001  (it is the user's)
            if not self.computer.over:
                self._raised(self._current(), error)

    def _raised(self, rank: Rank, error: BaseException) -> None:
        frames = list(traceback.walk_tb(error.__traceback__))[::-1]
        places = [self._where(frames), *(self._where([each], own_only=True) for each in frames)]
        told = f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]:.200}".removesuffix(": ")
        self._fails(rank, error, f"raises {told}", places)

    def _fails(self, rank: Rank, error: BaseException, how: str, places: Sequence[str]) -> None:
        where, told = ", called from ".join(dict.fromkeys(filter(None, places))), how.removeprefix("raises ")
        is_mistake = isinstance(error, MISTAKES)
        timed_out = any(each in f"{told} {error.__context__!r}".lower() for each in ("timeout", "timed out"))
        self._note_end(rank, how, places[0])
        if timed_out and not is_mistake:
            violation = Violation(properties.PROGRESS, f"rank {rank.number} gives up at {where}, with {told}")
        elif self.struck or not self.server.up or (self.entries and isinstance(error, AssertionError)):
            violation = Violation(properties.NO_ERROR, f"rank {rank.number} {how}, at {where}")
        else:
            wrong = f"rank {rank.number} {how.split()[0]} without any fault, so mend this first: {told}"
            failed = UncheckableCodeError(f"{where or self.job.program.name}: {wrong}")
            failed.__cause__ = error
            self._stop(error=failed)
        if is_mistake or not (excuse := self._gives_up(rank, violation)):
            self._stop(violation)
        self._gave_up = excuse
        self.computer.kill(rank.process, 1)

    def _gives_up(self, rank: Rank, violation: Violation) -> str:
        """Return the excuse with which this rank may give up now; "" if there is none."""
        slack = self._time_to_catch_up()
        is_slow = self._lost >= NOTICEABLE and (self._pending or self.computer.now - self._calm <= self._lost + slack)
        is_store_lost = not self.server.up and self.ranks[0].crashed
        excuse = self._gave_up or STORE_LOST * is_store_lost or self._lateness(rank) or GAVE_UP * bool(is_slow)
        if not self.excuses.cover(excuse, violation):
            return ""
        if excuse == GAVE_UP and not self._gave_up and not self.returned and self._has_just_timed_out(rank):
            self.fatal = rank.number, rank.timeouts
        return excuse

    def refuse(self, what: str) -> NoReturn:
        """End the search with an UncheckableCodeError. `what` completes the sentence "the code ..."."""
        where = self._where(traceback.walk_stack(sys._getframe()), own_only=True) or self.job.program.name
        self._stop(error=UncheckableCodeError(f"{where}: the code {what}"))

    def _stop(self, violation: Violation | None = None, error: BaseException | None = None) -> NoReturn:
        if not self._ended and not self.computer.over:
            self._ended, self.violation, self._error = True, violation, error
        self.computer.park(everybody=True)

    def line(self) -> str:
        return self._where(traceback.walk_stack(sys._getframe()))

    def _where(self, frames: Any, *, own_only: bool = False) -> str:
        modules = self.computer.own[self.computer.running()].modules
        return self.job.program.where(frames, modules, own_only=own_only)

    def _note(self, rank: Rank, kind: str, what: str, where: str = "", *call: Any) -> None:
        self.events.append(Event(round(self.computer.now, 4), rank.number, kind, what, where, *call))

    # --- the steps of the code

    def before_call(self, name: str, arguments: Sequence[Any]) -> str:
        """Let other threads run before a store call, and inject any due fault. Returns the call's `file:line`."""
        self.computer.idle(CALL)
        rank, where = self._current(), self.line()
        if self._baseline is None:
            self.callers.update(each.f_globals.get("__name__", "") for each, _ in traceback.walk_stack(sys._getframe()))
        call = where, name, str(arguments[:1])
        rank.repeats[call] += 1
        is_repeat = rank.repeats[call] > 2
        if not is_repeat:
            rank.calls += 1
            if fault := self._faults.get((rank.number, rank.calls - 1)):
                self._strike(rank, fault, where, name)
        self._is_repeat = is_repeat
        return where

    def times_out(self) -> bool:
        """Count a store wait whose time is over. Return False if this trial lets it go on, to find a deadlock."""
        rank = self._current()
        rank.timeouts, rank.timed_out = rank.timeouts + 1, self.computer.now
        return (rank.number, rank.timeouts) not in self._trial.endless

    def record(
        self, kind: str, what: str, where: str, arguments: Sequence[Any], reply: object = None, *, changed: bool = False
    ) -> None:
        """Note an event at the store, and wake those whose wait it ends. Check the properties if it has `changed`."""
        self._note(self._current(), kind, what, where, arguments, reply)
        woken, self.woken = self.woken, []
        for task, *call in woken:
            if task.process.code is None:
                self._note(self._rank_of[task.process], "wakes", *call)  # type: ignore[arg-type]
                self.computer.wake(task)
        keys = arguments[0] if arguments and isinstance(arguments[0], list) else arguments[:1]
        self.computer.time.called(what, keys, advances=changed and not self._is_repeat)
        if changed:
            self._check_own()

    def _enter(self, rank: Rank, value: object, frame: Any) -> None:
        where = self._where([(frame, frame.f_lineno)] if frame else [])
        try:
            new = properties.entry_of(rank.number, rank.restarts, value)
        except TypeError, ValueError:
            wanted = "yield the number of the iteration, or the number and the ranks that take part"
            self._stop(error=UncheckableCodeError(f"{where}: the code yields {value!r:.60}: {wanted}"))
        together = "" if new.participants is None else f" with the ranks {list(new.participants)}"
        self._note(rank, "enters", f"enters iteration {new.number}{together}", where)
        self._check_entry(new)
        self.entries.append(new)
        self._check_own()
        self._longest = max(self._longest, self.computer.now - rank.since[0])
        rank.entered, rank.entered_anew = rank.entered + 1, rank.entered_anew + 1
        rank.since, rank.timed_out = (self.computer.now, self.computer.turns), None
        rank.marks.append(rank.calls)
        rank.repeats.clear()
        self.computer.time.entered(rank.process)
        for end, meanwhile in list(self._pending.items()):
            meanwhile[rank.number] += 1
            if meanwhile[rank.number] >= LEAD:
                end()
        is_no_deadlock = self._trial.endless and rank.entered >= rank.goal and self._is_in_endless_wait()
        if not self._pending and (is_no_deadlock or not self._awaited()):
            self._stop()

    def _is_in_endless_wait(self) -> bool:
        return all(self.ranks[number].timeouts >= count for number, count in self._trial.endless)

    def _check_entry(self, new: Entry) -> None:
        alive = [each for each in self.ranks if each.process.code is None]
        # The first iteration after a restart may be to catch up.
        settled = [each.number for each in alive if not each.crashed or each.entered_anew > 1]
        witnesses = [each for each in self.ranks if each.entered and not each.crashed]
        # A list of participants says by itself whom the code has dropped.
        kept = [] if self.job.drops_late_ranks else [each for each in settled if each in (new.participants or settled)]
        found = properties.violation(self.entries, new, settled, bool(witnesses)) or self._passes_alone(new, kept)
        if not found:
            return
        if sum(each.held for each in self.ranks) < NOTICEABLE:
            self._stop(found)
        # A timeout may have made the others take a delayed rank for dead, or that rank the others.
        witnessed = any(each.held < NOTICEABLE for each in witnesses)
        if new.participants and (self._pending or any(each.crashed for each in self.ranks)):
            witnessed = False
        if inexcusable := properties.violation(self.entries, new, (), witnessed):
            self._stop(inexcusable)
        counts_gaps = bool(witnesses) and not (self.job.drops_late_ranks or new.participants)
        if alone := properties.violation(self.entries, new, kept, counts_gaps) or self._passes_alone(new, kept):
            self.excuses.lacking = AHEAD
            self._stop(alone)
        if not self.excuses.cover(AHEAD, found):
            self._stop(found)

    def _passes_alone(self, new: Entry, expected: Collection[int]) -> Violation | None:
        """Return the violation if a rank goes on after a timeout, while another is held before its first store call.

        No fault strikes between a call and a yield. So with a barrier of one call, agreement would need two timeouts.
        """
        if len(self.struck) != 1 or not self._pending or self.ranks[new.rank].timed_out is None:
            return None
        late = self.ranks[self.struck[0].rank]
        last = [each.number for each in self.entries if each.rank == late.number][-1:]
        is_silent = last == [new.number - 1] and late.calls - 1 == late.marks[-1] == self.struck[0].call
        if not is_silent or late.held < NOTICEABLE or late.number not in expected:
            return None
        wrong = f"rank {new.rank} enters iteration {new.number} before rank {late.number}, which is alive, has arrived"
        return Violation(properties.AGREEMENT, wrong)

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

        with_store = crashes and self.runs_the_store()
        for_good = with_store or (crashes and sum(each.kind == "crash" for each in self.struck) > self.job.restarts)
        after = ", and the store ends with it" if with_store else ", and no restart is left" * for_good
        crash = f"crashes before its {name}{after}"
        self._note(rank, fault.kind, crash if crashes else held(seconds), where)
        if not for_good:
            computer.time.stop()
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
            computer.idle()

    def _calms(self) -> None:
        self._calm = self.computer.now
        for rank in self.ranks:
            rank.goal, rank.since = max(rank.goal, rank.entered + AFTERWARDS), (self._calm, self.computer.turns)

    def _time_to_catch_up(self) -> float:
        """Return for how long (s) after its end a fault can still delay others: one iteration and one sleep."""
        return (self._baseline.longest if self._baseline else 0.0) + min(self.computer.longest_sleep, 60.0)

    def _lateness(self, rank: Rank) -> str:
        """Return the excuse of a rank that a fault has hit, if another has finished, so that it may be left alone."""
        if not self.returned:
            return ""
        return MISSED_THE_END if rank.crashed else GAVE_UP * (rank.held >= NOTICEABLE)

    def _awaited(self) -> list[Rank]:
        """The ranks that have iterations left to enter."""
        return [each for each in self.ranks if each.process.code is None and each.entered < each.goal]

    def _check_progress(self) -> None:
        computer = self.computer
        if self._pending or self._ended:
            return
        if computer.time.stopped:
            if computer.now - self._calm > 2 * self._time_to_catch_up():
                computer.time.resume()
                for rank in self.ranks:
                    rank.since = computer.now, computer.turns
            return
        for rank in self._awaited():
            waited, turns = computer.now - rank.since[0], computer.turns - rank.since[1]
            cut = turns > self._patience * self.job.ranks and waited > min(2 * computer.longest_sleep, STANDS_STILL)
            if cut or waited > STANDS_STILL + 10 * computer.longest_sleep:
                self._ended = True
                main = rank.process.tasks[0].greenlet
                assert main is not None
                at = self.job.program.where(traceback.walk_stack(main.gr_frame), computer.own[rank.process].modules)
                after = " after the last fault" if self.struck else ""
                wrong = f"rank {rank.number} is stuck at {at}: it enters no iteration in {waited:.0f} s{after}"
                wrong += ". The run is cut short there, so a longer timeout could still end this wait" * cut
                violation = Violation(properties.PROGRESS, wrong)
                if not self.excuses.cover(self._gave_up or self._lateness(rank), violation):
                    self.out_of_patience, self.is_stuck, self.violation = cut, True, violation
                    return
