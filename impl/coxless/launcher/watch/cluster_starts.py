"""The starts of one machine among several. It reports how its ranks end, and the plans of the crew do the rest."""

import time
from collections.abc import Callable, Sequence

import xxhash

from coxless._internal.pytorch.error_texts import is_timeout
from coxless.launcher.events import Kind
from coxless.launcher.rank import Rank
from coxless.launcher.watch.starts import Phase, Starts
from coxless.savepoints import machine
from coxless.savepoints.cluster.context import Halt, Ranks
from coxless.savepoints.cluster.node import Node
from coxless.savepoints.cluster.records import Failure, Outcome
from coxless.savepoints.launcher import faults
from coxless.savepoints.launcher.faults import Evidence, Fault
from coxless.savepoints.launcher.keeper import Keeper
from coxless.savepoints.messages import BOUNDARY, STEP
from coxless.stores.address import TcpAddress

_FOR_THE_CAUSE = 3.0
"""Seconds after a collective has failed here, in which another machine may come out with the cause."""
_LINGER = 10.0, 60.0
"""The least and the most seconds that the other machines get to come to an error which is repeated here."""


class ClusterStarts(Starts):
    """The supervisor's thread calls its methods."""

    def __init__(
        self,
        ranks: Sequence[Rank],
        keeper: Keeper,
        launch: Callable[[int], None],
        write: Callable[[int, str, str], None],
        stall_timeout: float | None,
    ) -> None:
        assert isinstance(keeper.driver, Node)
        self._node, self._context = keeper.driver, keeper.driver.context
        self._last_fault: Fault | None = None
        super().__init__(ranks, keeper, launch, write, stall_timeout)

    def _forget_start(self) -> None:
        super()._forget_start()
        self._began = time.monotonic()
        self._halted_at: float | None = None
        self._due_at: float | None = None

    def _evidence(self, number: int, now: float, grace: float) -> Evidence:
        seen, latest = super()._evidence(number, now, grace), self._keeper.holdings.history.latest
        return seen._replace(step=max(seen.step, latest.step if latest else 0))

    def _is_cancelled(self, seen: Sequence[Evidence], now: float) -> bool:
        halt = self._context.halt
        if self._keeper.holdings.fatal or self._keeper.start.refusal:
            return True
        if halt is None or halt.timeout is not None or any(map(faults.has_failed, seen)):
            return False
        self._halted_at = self._halted_at or now
        return now - self._halted_at >= halt.linger or self._context.ranks is Ranks.FINISHED

    def _has_failed_elsewhere(self) -> bool:
        return self._context.halt is not None and self._context.halt.timeout is not None

    def _cause(self, seen: Sequence[Evidence], waited: float) -> Fault | None:
        halt, failed = self._context.halt, list(filter(faults.has_failed, seen))
        first = self._keeper.start.ranks.start
        if halt is not None and halt.timeout is not None:
            return faults.first_cause([*seen, Evidence(halt.rank - first, 0, raised=halt.timeout)], waited, first)
        fault = faults.first_cause(seen, waited, first)
        if fault is not None and fault.lateness < faults.OF_A_COLLECTIVE:
            return fault
        # Ranks that still run here may just wait for a machine that is gone.
        return faults.first_cause(failed, waited, first) if halt or (fault and waited >= _FOR_THE_CAUSE) else None

    def _time_to_complete(self, failed: set[int]) -> float:
        return super()._time_to_complete(failed) if self._context.halt is None else 0.0

    def _finished(self) -> None:
        holdings = self._keeper.holdings
        with holdings.lock:
            if self._context.ranks is Ranks.UP:
                holdings.rounds.move(machine.ranks_ended(holdings.rounds.ledger))
                self._context.move(Ranks.FINISHED)

    def _end_ranks(self, now: float) -> None:
        if self._context.halt is None:
            self._node.halt(self._halt(now))
        super()._end_ranks(now)

    def _halt(self, now: float) -> Halt:
        fault, plan = self._fault, self._context.start
        if fault is None or plan is None:
            return Halt()
        if fault.lateness == faults.OF_A_COLLECTIVE:
            raised = fault.raised if fault.raised and is_timeout(fault.raised.message) else None
            return Halt(rank=self._keeper.start.ranks[fault.rank], timeout=raised)
        repeated = plan.past.trial is not None or _identity(fault) in plan.past.errors
        return Halt(linger=min(max(now - self._began, _LINGER[0]), _LINGER[1]) * (repeated and not fault.hung))

    def _ranks_ended(self, now: float) -> None:
        context, start, fault = self._context, self._keeper.start, self._fault
        with self._keeper.holdings.lock:
            latest = self._keeper.holdings.history.latest
            context.step = max(latest.step if latest else 0, *(row[STEP] for row in start.rows))
            context.since = min(self._since if fault else now, max(at for _, at in self._moved.values()))
            context.refusal, self._last_fault = start.refusal, fault and fault._replace(rank=start.ranks[fault.rank])
            if fault is not None:
                left, boundary = self._attempts_left(fault), start.rows[fault.rank][BOUNDARY]
                # The plans end a job at the second error with one identity, so only the last two attempts have it.
                identity = _identity(fault) if left is None or left <= 1 else ""
                facts = start.ranks[fault.rank], fault.reason[:1000], identity, fault.lateness
                delay = self._charge(fault) if left is None else 0.0
                self._last_fault = self._last_fault if left is None else None  # else it raises its error itself
                context.failure = Failure("", *facts, delay, context.step, boundary)
            self._keeper.ranks_ended(None, 0.0)
            context.move(Ranks.DOWN)
        self._phase = Phase.WAITING

    def _wait(self, now: float, *, held: bool) -> None:
        context, plan = self._context, self._context.start
        if (result := self._node.result) is not None:
            if (fault := self._last_fault) is not None and f"rank {fault.rank} {fault.reason[:1000]}" in result.reason:
                self._write(fault.rank, "stderr", fault.traceback)
            outcome = Kind.FINISHED if result.outcome is Outcome.FINISHED else Kind.GAVE_UP
            self._close(outcome, result.reason, state_lost=result.state_lost)
            return
        with self._keeper.holdings.lock:
            if context.ranks is not Ranks.DUE or plan is not context.start or plan is None:
                return
            self._due_at = self._due_at or now + plan.delay
            if context.halt is not None:
                context.move(Ranks.DOWN)
            if context.halt is not None or held or now < self._due_at or not self._parked_can_resume():
                return
            context.move(Ranks.UP)
            charged, context.charged = context.charged, None
        self._restart(now, charged, lambda: str(TcpAddress(plan.machines[0].address, plan.rendezvous_port)))

    def take_last(self, late: Callable[[], bool]) -> None:
        """As on one machine. The hand-over begins at once, while the script's handlers of SIGTERM run."""
        super().take_last(late)
        if self._keeper.holdings.rounds.last_taken:
            self._node.leave()

    def _may_save(self) -> bool:
        return self._context.halt is None and super()._may_save()


def _identity(fault: Fault) -> str:
    return xxhash.xxh3_64_hexdigest(ascii(fault.identity).encode()) if fault.identity else ""
