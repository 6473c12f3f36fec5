"""Failure detection between ranks: finds out which of the others are dead, hung, unreachable or slow.

absences.py    logs which ranks are waited for, dropped or back
deaths.py      detects a dead rank by its closed or silent TCP connection, and reports.py writes that to the store
evictions.py   stops waiting for a rank that is alive but hangs
culprits.py    chooses the ranks to drop when steps keep failing
stragglers.py  finds the ranks that are slow in every step
links.py       the TCP connections between ranks, for reachability probes and for deaths.py
releases.py    refuses ranks with an incompatible version of coxless
"""

import logging
import time
from collections.abc import Callable, Container
from contextlib import suppress

from coxless.errors import CorruptStoreError, CrewEndedError
from coxless.events import happened
from coxless.protocol import RankState, keys
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.text import printable
from coxless.protocol.values import DEAD, LEFT, Member, parse_heartbeat
from coxless.runtime.abandoned_ranks import nobody_will_come
from coxless.runtime.failure_detector import ALL_MONITOR, FailureDetector, is_monitor
from coxless.runtime.peers.absences import Absences
from coxless.runtime.peers.evictions import Evictions, may_evict
from coxless.runtime.peers.reports import Report, error_key, report_on
from coxless.stores.connection import Connection
from coxless.stores.outage import WARN_AFTER

logger = logging.getLogger(__name__)

_LOST = "its machine has not come to the new store"


class Peers:
    """One rank's view of the others: whether one is dead or hung, and whether to keep waiting for them to join."""

    def __init__(
        self, connection: Connection, state: RankState, failure_detector: FailureDetector, *, join_timeout: float
    ) -> None:
        """Set up the failure detection of one rank, without using the store yet.

        Args:
            connection: The training thread's connection.
            state: This rank's protocol state, with the iteration and its members. It is only read here.
            failure_detector: Decides whose heartbeat has timed out.
            join_timeout: How long (s) the job's first iteration waits for ranks that have not joined.
        """
        self._connection = connection
        self._state = state
        self._failure_detector = failure_detector
        self.join_timeout = join_timeout
        self.reads_reports = False
        """Whether the ranks watch each other's connections, and report those that are closed or silent."""
        self.launched: Container[int] = ()
        """The ranks whose ends a launcher reports. Their closed connections are no suspicions."""
        self.is_on_a_lost_machine: Callable[[Member], bool] = lambda member: False
        self.absences = Absences(state, timeout=failure_detector.timeout)
        self.absences.cause_of_drop = self._cause_of_drop
        self.evictions = Evictions(connection, state, self.absences)
        self._founding: tuple[str, float] = ("", 0.0)
        """The generation of the register during founding, and when this rank first saw it (time.monotonic())."""
        self._warned_at = ""  # a genesis
        self._left: set[Member] = set()
        self._silent: set[Member] = set()
        """The members whose suspicion for missing heartbeats has been logged."""
        self._reported: dict[int, tuple[Member, Report]] = {}
        """By rank, the last report that has been logged."""
        self._heartbeats: dict[int, str | None] = {}
        """By rank, the heartbeat that was read last."""
        self._causes: dict[int, tuple[Member, int, str]] = {}
        """By rank, the member that this rank has last found gone, with the iteration and the cause."""
        self._waiting: tuple[int, float] = (0, 0.0)
        """At which iteration members are missing, and since when (time.monotonic())."""
        self._monitors: tuple[tuple[Member, ...], bool] = ((), True)
        """Who was present when this rank last checked whether it is a monitor, and the answer."""

    def join_timed_out(self, now: float) -> bool:
        """Return whether the job's first iteration has waited long enough for the ranks that have not joined.

        It is True early if no missing rank will be restarted. The timer restarts if the store loses its data, which
        gives running ranks time to restore their iteration before this rank starts the job again from 1.
        """
        generation, since = self._founding
        if generation != self._state.record.generation:
            self._founding = (self._state.record.generation, now)
            return False
        if now - since >= WARN_AFTER and self._warned_at != generation:
            self._warned_at = generation
            self._tell_of_founding(now - since)
        return nobody_will_come(self._connection, self._state) or now - since >= self.join_timeout

    def _tell_of_founding(self, seconds: float) -> None:
        present = {member.rank for member in self._state.seen} | {self._state.rank}
        absent = [rank for rank in range(self._state.world_size) if rank not in present]
        if absent and self._state.rank == min(present):
            self.absences.founding_waits(absent, seconds, self.join_timeout)

    def monitors(self) -> bool:
        """Return whether this rank polls the heartbeats of the members that are missing at the barrier.

        In a large job only a few ranks poll, and the others wait until the iteration is decided. In case those few
        die, every rank polls once it has waited three heartbeat timeouts for the same iteration.
        """
        state = self._state
        if len(state.listed) <= ALL_MONITOR:
            return True
        if self._waiting[0] != state.record.iteration:
            self._waiting = (state.record.iteration, time.monotonic())
        if self._monitors[0] is not state.seen:
            self._monitors = (state.seen, is_monitor(state.me, state.seen))
        return self._monitors[1] or time.monotonic() - self._waiting[1] > 3 * self._failure_detector.timeout

    def suspects(self, member: Member) -> bool:
        """Return whether the member seems dead, or was evicted as hung or unreachable. Raises ConnectionBroken."""
        gone = self.is_dead(member) or self._is_reported(member)
        return gone or self.evictions.mark_of(member, time.monotonic()) is not None

    def goes_on_without(self, member: Member) -> bool:
        """Return whether this rank may decide the next iteration without the member, because it is dead or evicted.

        If the member's training loop has hung for too long, this call evicts it, by a record in the store that tells
        all ranks not to wait for it. Raises ConnectionBroken.
        """
        gone = self.is_dead(member) or (may_evict(self._state) and self._is_reported(member))
        return gone or self.evictions.evicts(member, time.monotonic())

    def _is_reported(self, member: Member) -> bool:
        """Return whether a rank has reported the member as gone. Call it right after `is_dead`."""
        report = report_on(self._connection, member, self._heartbeats[member.rank]) if self.reads_reports else None
        if report is None:
            return False
        self._causes[member.rank] = (member, self._state.record.iteration, report.value)
        if self._reported.get(member.rank) != (member, report) and member.rank not in self.launched:
            self._reported[member.rank] = (member, report)
            self._tell_suspicion(member, "has closed its connections" if report is Report.CLOSED else "is unreachable")
        return True

    def _cause_of_drop(self, member: Member, barrier: int) -> str | None:
        """Return why the member was dropped at the end of iteration `barrier`, or None if it left voluntarily.

        Another rank may have dropped it before this one saw it missing. Then the cause is read from the store.
        """
        with suppress(ConnectionBroken, CorruptStoreError):  # the next advance deals with both
            if (mark := self.evictions.mark_at(member, barrier)) is not None:
                return printable(mark.reason)
            if (known := self._causes.get(member.rank)) is not None and known[:2] == (member, barrier):
                return known[2]
            heartbeat = self._connection.read(keys.heartbeat(member))
            if heartbeat == DEAD:
                return "its process has ended"
            if heartbeat == LEFT:
                who, _, error = (self._connection.read(error_key(member.rank)) or "").partition(" ")
                return f"it has raised {printable(error[:100])}" if who == str(member) else None
            if self.reads_reports and (report := report_on(self._connection, member, heartbeat)):
                return report.value
            if heartbeat is None and self.is_on_a_lost_machine(member):
                return _LOST
            return f"no heartbeat for {self._failure_detector.timeout:g} s"
        return "the store does not say why"

    @property
    def knows_who_is_late(self) -> bool:
        """Whether a member that this rank waits for is known to be busy in its own loop, or to send no heartbeats."""
        return self.evictions.sees_a_busy_loop or self.absences.sees_a_silent_member

    def is_dead(self, member: Member) -> bool:
        """Read the member's heartbeat, and return whether it has timed out or says that the member died or left.

        The reading also updates the heartbeat's history, and a new suspicion is logged. Raises ConnectionBroken.
        """
        key = keys.heartbeat(member)
        value = self._heartbeats[member.rank] = self._connection.read(key)
        if value is not None:
            parse_heartbeat(key, value)
        if value == LEFT and member not in self._left:
            self._left.add(member)
            self._end_if_deserted()
        suspected = self._failure_detector.observe(member, value, time.monotonic())
        self.absences.observe(member, value, self._failure_detector.silence(member))
        self._causes.pop(member.rank, None)
        if value is None and self.is_on_a_lost_machine(member):  # the launchers have waited before they moved the store
            self._causes[member.rank] = (member, self._state.record.iteration, _LOST)
            return True
        if not suspected:
            self._silent.discard(member)
        elif value not in (DEAD, LEFT) and member not in self._silent:
            self._silent.add(member)
            self._tell_suspicion(member, f"was silent for {self._failure_detector.silence(member):.0f} s")
        return suspected

    def _tell_suspicion(self, member: Member, why: str) -> None:
        seconds = self._failure_detector.silence(member)
        happened(
            "suspected",
            logger,
            logging.INFO,
            "rank %d %s: taken for dead",
            member.rank,
            why,
            rank=self._state.rank,
            suspect=member.rank,
            seconds=round(seconds, 3),
        )

    def _end_if_deserted(self) -> None:
        """Raise CrewEndedError if this rank wants to join, but all members have left and fewer than min_ranks wait.

        Without this, a rank that comes back after the others have finished would wait for min_ranks until its deadline.
        """
        state = self._state
        if state.is_member or state.record.iteration == 0 or len(state.seen) >= state.min_ranks:
            return
        if all(member in self._left or member.rank == state.rank for member, _ in state.listed):
            raise CrewEndedError(
                f"rank {state.rank}: every member of iteration {state.record.iteration} has left, "
                f"and min_ranks is {state.min_ranks}: the job is over. "
                "The logs of the other ranks say why they have left"
            )

    def missing(self) -> str:
        """Return the message of an IterationTimeoutError: what this rank waited for, and which ranks are missing."""
        state = self._state
        k = state.record.iteration
        present = {member.rank for member in state.seen} | {state.rank}
        if k <= 0:
            absent = [f"rank {rank} (never joined)" for rank in range(state.world_size) if rank not in present]
            what = "founding"
        else:
            # Before this rank has read who is there, it may be any of the others.
            missing = state.missing or ([] if state.seen else [m for m, _ in state.members or () if m != state.me])
            absent = [
                f"rank {m.rank} (silent for {self._failure_detector.silence(m):.0f} s as seen from here)"
                for m in missing
            ]
            what = f"iteration {k + 1}"
        if not absent and len(present) < state.min_ranks:
            absent = [f"more ranks: {len(present)} present, min_ranks is {state.min_ranks}"]
        hint = ""
        if k <= 0 and len(present) >= state.min_ranks:
            hint = f"; after a join_timeout of {self.join_timeout:g} s it goes on with {len(present)}"
        elif k > 0 and state.missing and not state.is_member:
            hint = "; a joiner waits until the present step ends: give join a `timeout` longer than a step"
        return f"{what}: gave up waiting for {', '.join(absent) or 'the others to decide'}{hint}"
