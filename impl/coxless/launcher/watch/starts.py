"""Restarts all ranks together once they keep savepoints, since their process groups are stock and cannot lose one."""

import logging
import signal
import time
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any

from coxless.errors import CoxlessError
from coxless.launcher.events import Kind
from coxless.launcher.output import OutputForwarder
from coxless.launcher.rank import Rank
from coxless.launcher.rank_process import state_of
from coxless.runtime.crew.launchers import STACK_SIGNAL
from coxless.savepoints.launcher.faults import Evidence, Fault, first_cause, has_failed
from coxless.savepoints.launcher.keeper import Keeper
from coxless.savepoints.messages import IN_LOOP, SIGNALLED, STEP, TICK
from coxless.stores.listening import bind, listen

logger = logging.getLogger(__name__)

_TIME_TO_END = 2.0
"""Seconds for the `atexit` handlers of a rank that has raised an error."""
_TIME_FOR_STACKS = 0.2
_STOPPED = 600.0
"""Seconds for which a rank may be stopped, unless its collectives have a timeout that is known."""
_LOOPBACK = "127.0.0.1"
ANY_LATER_STORE = f"{_LOOPBACK}:1"
"""Stands for `Starts.store` where only the variables that differ between starts matter."""


class _Phase(Enum):
    RUNNING = auto()
    FAILED = auto()
    """The cause is not known yet, or the other ranks are completing a savepoint."""
    ENDING = auto()
    WAITING = auto()
    OVER = auto()


class Starts:
    """Takes the place of the ranks' own restarts. The supervisor's thread calls its methods."""

    def __init__(
        self,
        ranks: Sequence[Rank],
        keeper: Keeper,
        launch: Callable[[int], None],
        output: OutputForwarder,
        stall_timeout: float | None,
    ) -> None:
        """stall_timeout: a rank that passes no boundary of its loop for so long (s) hangs."""
        self._ranks, self._keeper, self._launch, self._output = ranks, keeper, launch, output
        self._stall_timeout = stall_timeout
        self.store: str | None = None
        """The address at which the ranks of a restart meet. The job's store has the keys of the first start."""
        self.reason = ""
        """Why the job has failed."""
        self._server: Any = None
        self._errors: set[object] = set()
        self._fault: Fault | None = None
        self._phase, self._since = _Phase.RUNNING, time.monotonic()
        self._failed_at = self._kill_at = self._restart_at = self._looked_at = 0.0
        self._forget_start()
        for rank in ranks:
            rank.keeps_savepoints()

    def _forget_start(self) -> None:
        self._moved = dict.fromkeys(range(len(self._ranks)), (-1, time.monotonic()))
        """Each rank's tick, and since when."""
        self._stopped: dict[int, float] = {}
        self._signalled_at: float | None = None

    def check(self, grace: float, *, held: bool) -> None:
        """Do what is due. held: a restart should wait for the standby."""
        now = time.monotonic()
        self._keeper.check()
        for rank in self._ranks:
            if rank.process is not None:
                rank.has_ended(rank.process)
        if self._phase in (_Phase.RUNNING, _Phase.FAILED):
            self._watch(now, grace)
        if self._phase is _Phase.ENDING:
            self._end_ranks(now)
        if self._phase is _Phase.WAITING and now >= self._restart_at and not held:
            self._restart(now)

    def _watch(self, now: float, grace: float) -> None:
        order = list(self._keeper.start.raised)
        seen = [self._evidence(rank, now, grace) for rank in self._ranks]
        seen.sort(key=lambda each: order.index(each.rank) if each.rank in order else len(order))
        failed = {each.rank for each in seen if has_failed(each)}
        if self._keeper.fatal or any(rank.taken_by for rank in self._ranks):
            self._fault, self._phase, self._kill_at = None, _Phase.ENDING, now
        elif failed:
            if self._phase is _Phase.RUNNING:
                self._phase, self._failed_at, self._fault = _Phase.FAILED, now, None
            self._fault = self._fault or first_cause(seen, now - self._failed_at)
            if self._fault and now - self._failed_at >= self._keeper.time_to_complete(failed):
                self._phase, self._kill_at = _Phase.ENDING, now
                self._since = self._failed_at
                if self._fault.hung:
                    self._show_stacks(self._ranks[self._fault.rank])
                    self._since, self._kill_at = self._moved[self._fault.rank][1], now + _TIME_FOR_STACKS
        elif all(each.code is not None for each in seen):
            self._phase = _Phase.OVER
            for rank in self._ranks:
                rank.end(Kind.FINISHED)
        if now - self._looked_at >= 0.5:
            self._looked_at = now
            stopped = [each.number for each in self._ranks if each.process and state_of(each.process.pid) == "T"]
            self._stopped = {number: self._stopped.get(number, now) for number in stopped}

    def _evidence(self, rank: Rank, now: float, grace: float) -> Evidence:
        start, number = self._keeper.start, rank.number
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
            return Evidence(number, row[STEP], code, start.raised.get(number), number in start.finished)
        return Evidence(number, row[STEP], None, start.raised.get(number), hangs=hangs, signalled=signalled)

    def _show_stacks(self, rank: Rank) -> None:
        if rank.process is not None and rank.number in self._keeper.start.attached:
            rank.report_hang(f"it {self._fault.reason}" if self._fault else "")
            for other in self._ranks:  # or a stopped rank that is woken would train on with them
                if other is not rank:
                    other.end_with_the_others()
            rank.process.signal_main_thread(STACK_SIGNAL)
            rank.process.signal(signal.SIGCONT)

    def _end_ranks(self, now: float) -> None:
        fault = self._fault
        for rank in self._ranks:
            raised = fault and rank.number == fault.rank and rank.number in self._keeper.start.raised
            if rank.process is not None and now >= self._kill_at + _TIME_TO_END * bool(raised):
                rank.end_with_the_others()
        if any(rank.process is not None for rank in self._ranks):
            return
        step = self._keeper.start.rows[fault.rank][STEP] if fault else 0
        self._keeper.ranks_ended(fault, self._since)
        if fault is None:
            self._give_up(self._keeper.fatal or "another launcher has taken over a rank")
        elif fault.identity is not None and fault.identity in self._errors:
            advice = ". If it only needs longer there, raise --collective-timeout" * fault.hung
            self._give_up(f"for the second time after step {step}, rank {fault.rank} {fault.reason}{advice}")
        elif (delay := self._ranks[fault.rank].charge()) is None:
            self._give_up(f"rank {fault.rank} {fault.reason}, and has no restart left (--restarts)")
        else:
            self._errors.add(fault.identity)
            self._phase, self._restart_at = _Phase.WAITING, now + delay

    def _give_up(self, reason: str) -> None:
        self._phase = _Phase.OVER
        if self._fault is not None:
            self._output.write(self._fault.rank, "stderr", self._fault.traceback)
        self.reason = reason
        for rank in self._ranks:
            rank.end(Kind.GAVE_UP)

    def _restart(self, now: float) -> None:
        self._phase = _Phase.RUNNING
        self._forget_start()
        try:
            self._server = listen(bind(_LOOPBACK, 0), _LOOPBACK)
            self.store = f"{_LOOPBACK}:{self._server.port}"
            for rank in self._ranks:
                rank.restarts.restarted(now, counts=self._fault is not None and rank.number == self._fault.rank)
                rank.ended = None
                self._launch(rank.number)
        except (OSError, RuntimeError, CoxlessError) as error:  # no port, process or memory is left
            self._keeper.fatal = f"the ranks cannot be restarted: {error}"

    def take_last(self, late: Callable[[], bool]) -> None:
        """Before the ranks are stopped: wait for a savepoint at their next step, unless it is `late` or one fails."""
        while self._phase is _Phase.RUNNING and not self._keeper.take_last() and not self._keeper.start.raised:
            if any(rank.process is None or rank.has_ended(rank.process) for rank in self._ranks):
                break
            if late():
                logger.warning("the ranks have not come to a savepoint within --grace, so the last one has to do")
                break
            self._keeper.check()
            time.sleep(0.002)

    def close(self) -> None:
        """End the store of the last restart."""
        self._server = None
