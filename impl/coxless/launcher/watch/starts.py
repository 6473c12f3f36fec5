"""Restarts all ranks together once they keep savepoints, since their process groups cannot lose one.

A rank in an elastic function keeps its process if it leaves the function in time: it is *parked* until the next start.
"""

import logging
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any

from coxless.errors import CoxlessError
from coxless.launcher.events import Kind
from coxless.launcher.rank import Rank
from coxless.launcher.rank_process import state_of
from coxless.runtime.crew.launchers import STACK_SIGNAL
from coxless.savepoints.launcher import faults
from coxless.savepoints.launcher.faults import OF_A_COLLECTIVE, Evidence, Fault, first_cause, has_failed
from coxless.savepoints.launcher.keeper import Keeper
from coxless.savepoints.messages import IN_CALL, IN_LOOP, IN_TRAINING, SIGNALLED, STEP, TICK
from coxless.stores.listening import bind, listen

logger = logging.getLogger(__name__)

_TIME_TO_END = 2.0
"""Seconds for the `atexit` handlers of a rank that has raised an error."""
_TIME_TO_LEAVE = 10.0
"""Seconds for a rank to leave its elastic function. After that a restart is the shorter wait."""
_TIME_FOR_STACKS = 0.2
_FOR_THE_OUTPUT = 0.2
"""Seconds until the last lines of a process that has ended are read."""
_STOPPED = 600.0
"""Seconds for which a rank may be stopped, unless its collectives have a timeout that is known."""
_LOOPBACK = "127.0.0.1"
ANY_LATER_STORE = f"{_LOOPBACK}:1"
"""Stands for `Starts.store` where only the variables that differ between starts matter."""


class Phase(Enum):
    """Where the ranks of this machine are."""

    RUNNING = auto()
    FAILED = auto()
    """The cause is not known yet, or the other ranks are completing a savepoint."""
    ENDING = auto()
    WAITING = auto()
    CLOSING = auto()
    """The job has ended. The scripts of the ranks that were parked get an error, and may handle it."""
    OVER = auto()


class Starts:
    """Takes the place of the ranks' own restarts. The supervisor's thread calls its methods."""

    def __init__(
        self,
        ranks: Sequence[Rank],
        keeper: Keeper,
        launch: Callable[[int], None],
        write: Callable[[int, str, str], None],
        stall_timeout: float | None,
    ) -> None:
        """write: adds text to a rank's stream. stall_timeout: a rank that passes no boundary for so long (s) hangs."""
        self._ranks, self._keeper, self._launch, self._write = list(ranks), keeper, launch, write
        self._stall_timeout = stall_timeout
        self.store: str | None = None
        """The address at which the ranks of a restart meet. The job's store has the keys of the first start."""
        self.reason = ""
        """Why the job has failed."""
        self._server: Any = None
        self._errors: set[object] = set()
        self._attempts = Counter[int]()
        """By step: the failures in an elastic function that have cost no process."""
        self._outcome = Kind.GAVE_UP
        self._fault: Fault | None = None
        self._has_started = any(rank.process is not None or rank.returncode is not None for rank in ranks)
        self._phase, self._since = Phase.RUNNING if self._has_started else Phase.WAITING, time.monotonic()
        self._failed_at = self._kill_at = self._restart_at = self._looked_at = 0.0
        self._forget_start()
        for rank in ranks:
            rank.keeps_savepoints()

    def _forget_start(self) -> None:
        self._moved = dict.fromkeys(range(len(self._ranks)), (-1, time.monotonic()))
        """Each rank's tick, and since when."""
        self._stopped: dict[int, float] = {}
        self._signalled_at: float | None = None
        self._is_drill = False
        self._doomed: set[Rank] = set()
        """Those whose process is not to outlive the start."""

    @property
    def is_calm(self) -> bool:
        """Whether all ranks train."""
        return self._phase is Phase.RUNNING and all(row[IN_LOOP] for row in self._keeper.start.rows)

    def check(self, grace: float, *, held: bool) -> None:
        """Do what is due. held: a restart should wait for the standby."""
        now = time.monotonic()
        self._keeper.check()
        for rank in self._ranks:
            if rank.process is not None:
                rank.has_ended(rank.process)
        if self._phase in (Phase.RUNNING, Phase.FAILED):
            self._watch(now, grace)
        if self._phase is Phase.ENDING:
            self._end_ranks(now)
        if self._phase is Phase.WAITING:
            self._wait(now, held=held)
        if self._phase is Phase.CLOSING and all(rank.process is None for rank in self._ranks):
            self._phase = Phase.OVER
            for rank in self._ranks:
                rank.end(self._outcome)

    def _watch(self, now: float, grace: float) -> None:
        order = list(self._keeper.start.raised)
        seen = [self._evidence(number, now, grace) for number in range(len(self._ranks))]
        seen.sort(key=lambda each: order.index(each.rank) if each.rank in order else len(order))
        failed = {each.rank for each in seen if has_failed(each)}
        if self._is_cancelled(seen, now):
            self._fault, self._phase, self._kill_at = None, Phase.ENDING, now
        elif failed or self._has_failed_elsewhere():
            if self._phase is Phase.RUNNING:
                self._phase, self._failed_at, self._fault = Phase.FAILED, now, None
            self._fault = self._fault or self._explained(seen, now - self._failed_at)
            if self._fault and now - self._failed_at >= self._time_to_complete(failed):
                self._phase, self._kill_at = Phase.ENDING, now
                self._since = self._failed_at
                if self._fault.hung:
                    self._show_stacks(self._fault.rank)
                    self._since, self._kill_at = self._moved[self._fault.rank][1], now + _TIME_FOR_STACKS
        elif all(each.code is not None for each in seen):
            self._finished()
        if now - self._looked_at >= 0.5:
            self._looked_at = now
            stopped = [n for n, each in enumerate(self._ranks) if each.process and state_of(each.process.pid) == "T"]
            self._stopped = {number: self._stopped.get(number, now) for number in stopped}

    def _is_cancelled(self, seen: Sequence[Evidence], now: float) -> bool:
        holdings = self._keeper.holdings
        if refusal := self._keeper.start.refusal:
            holdings.fatal = refusal
        return bool(holdings.fatal) or any(rank.taken_by for rank in self._ranks)

    def _has_failed_elsewhere(self) -> bool:
        return False

    def _explained(self, seen: Sequence[Evidence], waited: float) -> Fault | None:
        start, holdings = self._keeper.start, self._keeper.holdings
        unheard = [each for each in seen if has_failed(each) and each.rank not in start.raised]
        if waited < _FOR_THE_OUTPUT and any(each.code in faults.WITH_LAST_WORDS for each in unheard):
            return None
        if start.drilled:
            self._is_drill = True
            return Fault(0, "was killed by --drill", None)
        fault = self._cause(seen, waited)
        if fault is None or not ((holdings.restarted and holdings.history.has_trained) or holdings.latest):
            return fault
        row = start.rows[fault.rank]
        return faults.with_remedy(
            fault, in_set_up=not row[IN_TRAINING], is_repeated=holdings.restarted and row[STEP] <= self._keeper.steps
        )

    def _charge(self, fault: Fault) -> float | None:
        """As `Rank.charge`. A drill uses up no restart."""
        return 0.0 if self._is_drill else self._ranks[fault.rank].charge()

    def _cause(self, seen: Sequence[Evidence], waited: float) -> Fault | None:
        return first_cause(seen, waited)

    def _time_to_complete(self, failed: set[int]) -> float:
        return self._keeper.time_to_complete(failed)

    def _finished(self) -> None:
        self._close(Kind.FINISHED, "")

    def _evidence(self, number: int, now: float, grace: float) -> Evidence:
        start, rank = self._keeper.start, self._ranks[number]
        row, hangs, signalled = start.rows[number], "", False
        if row[TICK] != self._moved[number][0]:
            self._moved[number] = row[TICK], now
        if (stopped := now - self._stopped.get(number, now)) > (start.timeout or _STOPPED):
            hangs = f"has been stopped for {stopped:.0f} s"
        elif row[IN_LOOP] and (limit := self._stall_timeout or (start.timeout_is_ours and start.timeout)):
            hangs = f"has made no step for {limit:g} s" * (now - self._moved[number][1] > limit)
        if row[SIGNALLED]:
            self._signalled_at = self._signalled_at or now
            signalled = self._keeper.take_last() or now - self._signalled_at > grace
        code = None if rank.process is not None else rank.returncode
        if code is not None:
            seen = Evidence(number, row[STEP], code, start.raised.get(number), number in start.finished)
            if seen.raised is None and not faults.ended_well(seen):  # before `track` only its traceback tells why
                return seen._replace(raised=faults.raised_in(list(rank.last_lines), code))
            if seen.raised is None and self._keeper.was_interrupted and number not in start.running:
                return seen._replace(raised=faults.NOT_RESUMED)
            return seen
        return Evidence(number, row[STEP], None, start.raised.get(number), hangs=hangs, signalled=signalled)

    def _show_stacks(self, number: int) -> None:
        rank = self._ranks[number]
        if rank.process is not None and number in self._keeper.start.attached:
            rank.report_hang(f"it {self._fault.reason}" if self._fault else "")
            for other in self._ranks:  # or a stopped rank that is woken would train on with them
                if other is not rank and not self._keeper.holdings.elastic:
                    other.end_with_the_others()
            self._abort()
            rank.process.signal_main_thread(STACK_SIGNAL)
            rank.process.signal(signal.SIGCONT)

    def _abort(self) -> None:
        if self._keeper.holdings.elastic and not self._keeper.start.aborted:
            self._keeper.abort()

    def _is_parked(self, number: int) -> bool:
        rank = self._ranks[number]
        return (
            rank.process is not None
            and rank not in self._doomed
            and self._keeper.processes[number] in self._keeper.parked
        )

    def _end_ranks(self, now: float) -> None:
        start, fault = (
            self._keeper.start,
            self._fault if self._fault and self._fault.lateness < OF_A_COLLECTIVE else None,
        )
        self._abort()
        for number, rank in enumerate(self._ranks):
            is_culprit, row = fault is not None and number == fault.rank, start.rows[number]
            if row[SIGNALLED] or (fault and is_culprit and fault.hung):
                self._doomed.add(rank)
            leaves = row[IN_CALL] and rank not in self._doomed
            patience = _TIME_TO_LEAVE if leaves else _TIME_TO_END * (is_culprit and number in start.raised)
            if not self._is_parked(number) and now >= self._kill_at + patience:
                self._doomed.add(rank)
                rank.end_with_the_others()
        if all(rank.process is None or self._is_parked(number) for number, rank in enumerate(self._ranks)):
            self._ranks_ended(now)

    def _attempts_left(self, fault: Fault) -> int | None:
        """Count a failure that has cost no process. None for any other."""
        elastic, step = self._keeper.holdings.elastic, self._keeper.start.rows[fault.rank][STEP]
        if elastic is None or not self._is_parked(fault.rank):
            return None
        self._attempts[step] += 1
        return elastic.attempts - self._attempts[step]

    def _ranks_ended(self, now: float) -> None:
        fault, holdings = self._fault, self._keeper.holdings
        step = self._keeper.start.rows[fault.rank][STEP] if fault else 0
        left = fault and self._attempts_left(fault)
        self._keeper.ranks_ended(fault, self._since)
        self._phase, self._restart_at = Phase.WAITING, now
        if fault is None:
            self._give_up(holdings.fatal or "another launcher has taken over a rank")
        elif left is not None:
            if left <= 0:
                self._give_up(f"in attempt {self._attempts[step]} after step {step}, rank {fault.rank} {fault.reason}")
        elif fault.identity is not None and fault.identity in self._errors and not holdings.elastic:
            advice = ". If it only needs longer there, raise --collective-timeout" * fault.hung
            self._give_up(f"for the second time after step {step}, rank {fault.rank} {fault.reason}{advice}")
        elif (delay := self._charge(fault)) is not None:
            self._errors.add(fault.identity)
            self._restart_at = now + delay
        elif len(self._ranks) > holdings.least_ranks and holdings.elastic:
            self._go_on_without(fault.rank)
        else:
            self._give_up(f"rank {fault.rank} {fault.reason}, and has no restart left (--restarts)")

    def _go_on_without(self, number: int) -> None:
        rank, self._fault = self._ranks.pop(number), None
        self._keeper.answer_parked({}, [self._keeper.processes.pop(number)])
        self._attempts.clear()
        rank.end(Kind.GAVE_UP)
        full = self._keeper.holdings.job.world_size
        logger.warning("the training goes on with %d of %d ranks", len(self._ranks), full)

    def _give_up(self, reason: str) -> None:
        if self._fault is not None and not self._is_parked(self._fault.rank):  # else it raises its error itself
            self._write(self._ranks[self._fault.rank].number, "stderr", self._fault.traceback)
        self._close(Kind.GAVE_UP, reason)

    def _close(self, outcome: Kind, reason: str, *, state_lost: bool = False) -> None:
        self._phase, self._outcome, self.reason = Phase.CLOSING, outcome, reason
        over = reason or "it has ended without this rank"
        self._keeper.answer_parked({"over": over, "failed": self._fault is not None, "state_lost": state_lost})

    def _wait(self, now: float, *, held: bool) -> None:
        if now >= self._restart_at and not held and self._parked_can_resume():
            if len(self._ranks) < len(self._keeper.start.ranks):
                self._keeper.holdings.shrink(len(self._ranks))
            self._restart(now, self._fault and self._fault.rank, self._serve)

    def _parked_can_resume(self) -> bool:
        """End the processes that the last savepoint does not take back far enough. Returns whether they are gone."""
        keeper = self._keeper
        if not keeper.holdings.elastic:
            return True
        if (tick := keeper.tick_to_resume()) is None:
            return False
        for process, rank in zip(keeper.processes, self._ranks, strict=True):
            if rank.process is None:
                keeper.answer_parked({}, [process])
            elif rank not in self._doomed and keeper.parked[process].since > tick:
                self._doomed.add(rank)
                rank.end_with_the_others("only a new process has its objects as they were")
        return all(rank.process is None for rank in self._doomed)

    def _serve(self) -> str:
        self._server = listen(bind(_LOOPBACK, 0), _LOOPBACK)
        return f"{_LOOPBACK}:{self._server.port}"

    def _restart(self, now: float, culprit: int | None, store: Callable[[], str]) -> None:
        again, self._has_started, self._phase = self._has_started, True, Phase.RUNNING
        culprit = None if self._is_drill else culprit
        self._forget_start()
        try:
            self.store = store()
            for row, rank in zip(self._keeper.start.rows, self._ranks, strict=True):
                row[IN_CALL] = rank.process is not None  # so it may be parked again before it has said hello
            self._keeper.answer_parked({"start": self._keeper.start.number})
            for number, rank in enumerate(self._ranks):
                if rank.process is None:
                    if again:
                        rank.restarts.restarted(now, counts=number == culprit)
                    rank.ended = None
                    self._launch(rank.number)
        except (OSError, RuntimeError, CoxlessError) as error:  # no port, process or memory is left
            self._keeper.holdings.fatal = f"the ranks cannot be {'re' * again}started: {error}"

    def take_last(self, late: Callable[[], bool]) -> None:
        """Before the ranks are stopped: wait for a savepoint at their next step, unless it is `late` or one fails."""
        while self._may_save() and not self._keeper.take_last():
            if late():
                logger.warning("the ranks have not come to a savepoint within --grace, so the last one has to do")
                break
            self._keeper.check()
            time.sleep(0.002)

    def _may_save(self) -> bool:
        run = all(rank.process is not None and not rank.has_ended(rank.process) for rank in self._ranks)
        return run and self._phase is Phase.RUNNING and not self._keeper.start.raised

    def close(self) -> None:
        """End the store of the last restart."""
        self._server = None
