"""The health monitor of one rank: it gathers the evidence about a failure, and carries out the `verdict`."""

import math
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

from coxless._internal.pytorch.error_texts import is_of_a_peer
from coxless._internal.reasons import Elsewhere, InLoopBody, reason_in
from coxless.errors import AttemptsFailedError, CollectiveError, IterationTimeoutError, StoreUnreachableError
from coxless.protocol.notes import CUT_OFF, FAILING, HUNG, Eviction, HealthReport
from coxless.protocol.text import printable
from coxless.runtime.crew import Crew, driver_of, in_call, limit_loop, watch_deaths
from coxless.runtime.iteration import Iteration
from coxless.runtime.peers.culprits import unreached
from coxless.runtime.peers.evictions import WARN_AFTER, EvictionPolicy
from coxless.training.health.evidence import Evidence
from coxless.training.health.link_watch import LinkWatch
from coxless.training.health.quarantine import Quarantine, cannot_connect
from coxless.training.health.verdict import FailedAttempt, Reaction, patience_with_links, probe_interval, verdict

_LONGEST_REASON = 600
_NEW_WAIT = 1.0
"""A longer gap between polls, in seconds, marks a new wait: a waiting collective polls far more often."""


class Monitor:
    """Probes the links while this rank waits in a collective, and takes it out of the crew if it causes failures."""

    def __init__(self, crew: Crew, *, gloo: bool, timeout: float, max_attempts: int) -> None:
        """Starts to watch this rank's peers for dead processes, broken links and hung loops.

        Args:
            crew: The ranks that train together.
            gloo: Whether the backend is Gloo, so that network probes are known to use the backend's interface.
            timeout: The seconds that a collective may take. A rank whose loop hangs for longer is evicted.
            max_attempts: How many attempts at one step may fail in a row. By the last, a rank at fault evicts itself,
                if `min_ranks` others remain.
        """
        self._crew, self._timeout, self._most = crew, timeout, max_attempts
        self._heartbeat_timeout = crew.timing.heartbeat_timeout.total_seconds()
        self._tick = min(0.25, self._heartbeat_timeout / 20)
        self._evidence = Evidence(crew)
        self._deaths, self._patience = watch_deaths(crew), patience_with_links(self._heartbeat_timeout)
        self._watch = LinkWatch(
            self._evidence,
            self._deaths,
            gloo=gloo,
            timeout=max(0.5, self._heartbeat_timeout / 15),
            patience=self._patience,
        )
        self._quarantine = Quarantine(self._evidence, self._watch, crew.timing)
        self._evictions = driver_of(crew).peers.evictions
        self._evictions.policy = EvictionPolicy(2 * self._tick, min(WARN_AFTER, timeout / 2))
        limit_loop(crew, timeout)
        self._connected = self._ever_connected = False
        self._met_at: dict[int, int] = {}  # the last iteration in which each rank came to a rendezvous
        self._stake = 0
        self._probe_due = self._waits_since = 0.0
        self._asked = (0, 0.0)  # in which iteration `trouble` was last called, and when
        self._probed_in = 0  # the last iteration in which a waiting collective probed the links
        self._failure: CollectiveError | None = None  # the first error of the present iteration
        self._told = False  # whether `trouble` has given the reason for the failure
        self._own_errors, self._failing_since = 0, 0.0
        self.was_in_quarantine = False
        """Whether this rank was in quarantine since its last rendezvous."""

    @property
    def _iteration(self) -> Iteration:
        assert self._crew.iteration is not None
        return self._crew.iteration

    # -- a process group

    def meets(self, stake: int) -> None:
        """Prepare for a rendezvous: start to answer network probes, and publish this rank's address in the store.

        `stake` is how much the job would lose with this rank, roughly the global step of its training state. When one
        of several ranks must be evicted, those with a higher stake are kept.

        Raises:
            PeerUnreachableError: With Gloo, GLOO_SOCKET_IFNAME names no interface of this host, and this rank lacks
                the training state.
        """
        iteration, self._connected, self._stake = self._iteration, False, stake
        self._met_at |= dict.fromkeys((member.rank for member in iteration.participants), iteration.number)
        self._watch.keep_only(iteration.participants)
        if len(iteration.participants) == 1:
            return
        self._watch.listen()
        if self._watch.misconfigured is not None and not iteration.holds:
            self._evidence.publish(self._report(str(self._watch.misconfigured))._replace(own_errors=1))
            raise self._watch.misconfigured
        if self._evidence.published.member != str(self._crew.member):
            self._evidence.publish(self._report()._replace(iteration=0))

    def connected(self) -> None:
        """Record that a new process group has connected, and find out which peers answer network probes."""
        self._connected, self.was_in_quarantine = True, False
        if len(self._iteration.participants) > 1:
            self._ever_connected = True
            with suppress(StoreUnreachableError):
                self._watch.calibrate(self._iteration.participants)

    def links_work(self) -> None:
        """Record that a collective has completed, which delays the next network probe.

        It also ends a suspected network outage, unless a participant's machine is known to have stopped answering.
        """
        self._asked = (0, 0.0)
        if self._deaths.silent.isdisjoint(self._iteration.participants):  # a transfer may not involve a silent rank
            self._watch.end_outage()

    def trouble(self) -> str | None:
        """Return why the pending collective cannot complete, such as a dead rank or a link that stays down; else None.

        During a long wait, it probes the network links to the other ranks.
        """
        told = self._crew.trouble() or self._cut()
        self._told = told is not None
        return told

    def _cut(self) -> str | None:
        now, iteration, watch = time.monotonic(), self._iteration, self._watch
        size, (number, asked_at) = len(iteration.participants), self._asked
        if number != iteration.number or now - asked_at > _NEW_WAIT:
            self._waits_since = now
            self._probe_due = now + probe_interval(0.0, size, self._heartbeat_timeout)
        if now >= self._probe_due or (self._deaths.silent and now > watch.probed_at + self._tick):
            with suppress(StoreUnreachableError):
                watch.probe(iteration.participants)
                self._probed_in = iteration.number
                self._evidence.publish(self._report())
            healthy = probe_interval(now - self._waits_since, size, self._heartbeat_timeout)
            self._probe_due = time.monotonic() + (self._tick if watch.failed else healthy)
        self._asked = iteration.number, time.monotonic()
        return watch.reason if self._probed_in == iteration.number and watch.cut_for >= self._patience else None

    # -- a failed attempt

    def failed(self, error: CollectiveError) -> None:
        """Record the error that has failed this attempt at a step, to diagnose it before the vote.

        Only the attempt's first error counts. If it arose on this rank, this rank's count of errors in a row rises. If
        a peer caused it, the count is reset.
        """
        if self._failure is None:
            self._failure = error
            reason = reason_in(error)
            elsewhere = self._told or isinstance(reason, Elsewhere) or is_of_a_peer(reason)
            own = isinstance(reason, InLoopBody) or not elsewhere
            self._own_errors = self._own_errors + 1 if own else 0

    def before_vote(self, position: int, stake: int, attempt: int) -> None:
        """If this attempt at a step has failed, look for the cause before the vote, and evict this rank if at fault.

        This may block: to wait for a network link, or to stay out for a while after the eviction. A step's first
        failure is usually not examined, so that the recovery from a peer's crash does not wait for network probes.
        `position` is this rank's global step, `stake` is as in `meets`, and `attempt` counts the attempts from 1.

        Raises:
            PeerUnreachableError: This rank causes the failures, and has never connected to a peer.
            AttemptsFailedError: Only this rank's loop body keeps raising errors, and the other ranks have gone on.
        """
        error, self._failure, self._told, self._stake = self._failure, None, False, stake
        iteration = self._iteration
        if error is None:
            self._own_errors = 0
            return
        if attempt == 1:
            self._failing_since = time.monotonic()
        last = max(attempt, self._own_errors) >= self._most
        if len(iteration.participants) == 1:
            return
        with in_call(self._crew), suppress(StoreUnreachableError):
            if self._own_errors:
                self._evidence.publish(self._report(str(error)))
            # One failure is what a crash looks like, and recovery from that must not wait for probes.
            if attempt > 1 or last or self._probed_in == iteration.number or not self._ever_connected:
                self._diagnose(error, position, attempt, last)

    def _diagnose(self, error: CollectiveError, position: int, number: int, last: bool) -> None:
        iteration, in_body = self._iteration, isinstance(reason_in(error), InLoopBody)
        ranks = [member.rank for member in iteration.participants]
        attempt = FailedAttempt(
            self._crew.rank,
            frozenset(ranks),
            frozenset(rank for rank, holds in zip(ranks, iteration.holders, strict=True) if holds),
            self._crew.world.min_ranks,
            number,
            time.monotonic() - self._failing_since,
            last,
            in_body,
        )
        self._refuse_loopback()
        is_known = self._probed_in == iteration.number and self._watch.cut_for >= self._patience
        while not self._evidence.is_past(iteration) and not self._evidence.membership_will_change(iteration):
            if not is_known:
                self._watch.probe(iteration.participants, everybody=not self._connected)
            is_known = False
            self._evidence.publish(self._report(str(error)))
            reports = self._evidence.reports(iteration)
            match verdict(attempt, reports, self._heartbeat_timeout):
                case Reaction.HOLD:
                    time.sleep(self._tick)
                    continue
                case Reaction.CUT_OFF:
                    accusers = [rank for rank, each in reports.items() if self._crew.rank in unreached(each)]
                    reason = self._watch.reason if self._watch.failed else f"ranks {accusers} cannot reach it"
                    self._step_aside(CUT_OFF, reason, position)
                case Reaction.FAILING if in_body:
                    self._leave_to_the_others(error, position)
                case Reaction.FAILING:
                    self._step_aside(FAILING, _failing(error, reports, self._own_errors), position)
            return

    def _refuse_loopback(self) -> None:
        address, host = self._watch.address, socket.gethostname()
        if address is None or not address.is_loopback or self._ever_connected or self._iteration.holds:
            return
        if any(each and each.host != host for each in map(self._evidence.report_of, self._iteration.participants)):
            raise cannot_connect(self._crew.rank, f"host {host} listens at the loopback address {address.host}")

    def _leave_to_the_others(self, error: CollectiveError, position: int) -> None:
        """Evict this rank, whose loop body keeps raising `error`, and raise AttemptsFailedError.

        It returns instead if the others do not go on within a heartbeat timeout. It does nothing if another rank has
        evicted itself for errors at global step `position` in an earlier iteration: an error that moves from rank to
        rank comes from the script or the data, and has to end the whole job.
        """
        marks = (self._evidence.eviction_of(rank) for rank in self._met_at.keys() - {self._crew.rank})
        before = self._iteration.number
        if any(
            mark and (mark.cause, mark.position) == (FAILING, position) and mark.iteration < before for mark in marks
        ):
            return
        count = self._own_errors
        if self._abstain(self._mark(FAILING, f"{count} attempts in a row failed there: {error}", position)):
            self._own_errors = 0
            raise AttemptsFailedError(
                f"position {position}: {count} attempts failed on this rank, and the others go on without it; the "
                f"last one: {printable(str(error))}"
            )

    def _step_aside(self, cause: str, reason: str, position: int) -> None:
        mark = self._mark(cause, reason, position)
        if self._abstain(mark):
            self._own_errors, self.was_in_quarantine = 0, True
            self._quarantine.serve(mark, ever_connected=self._ever_connected)

    def _mark(self, cause: str, reason: str, position: int) -> Eviction:
        told = printable(f"on host {socket.gethostname()}, {reason}")[:_LONGEST_REASON]
        return Eviction(str(self._crew.member), self._iteration.number, cause, told, position)

    def _abstain(self, mark: Eviction) -> bool:
        """Evict this rank by publishing the record `mark`, and wait, without voting, until the others have advanced.

        Return whether they have reached a later iteration within a heartbeat timeout.
        """
        self._evidence.step_aside(mark)
        deadline = time.monotonic() + self._heartbeat_timeout
        while not self._evidence.is_past(self._iteration):
            if time.monotonic() > deadline:
                return False
            time.sleep(self._tick / 2)
        return True

    def _report(self, error: str = "") -> HealthReport:
        watch = self._watch
        return HealthReport(
            str(self._crew.member),
            socket.gethostname(),
            *(watch.address or ("", 0)),
            iteration=self._iteration.number,
            unreachable=",".join(map(str, sorted(watch.failed))),
            cut_for=round(watch.cut_for, 1),
            own_errors=self._own_errors,
            reason=(watch.reason if watch.failed else str(watch.misconfigured or error))[:_LONGEST_REASON],
            stake=self._stake,
        )

    # -- the other ranks

    def advance(self, vote: Callable[[], Iteration], *, in_loop: bool) -> Iteration:
        """Call `vote`, and return the next iteration. Meanwhile, evict ranks that hang beyond the collective timeout.

        Args:
            vote: Advances the crew. After IterationTimeoutError it is called again, if a member can be evicted, or if a
                transfer of the training state has made progress.
            in_loop: Whether the other ranks are in a training loop. If not, this rank evicts none before `vote` times
                out. Nor does it if its last attempt failed by an error of its own, since it then votes early.
        """
        evictions, patient = self._evictions, self._evictions.policy
        # After an error in its own loop body this rank is early, and the others are not late.
        hung_after = self._timeout if in_loop and not self._own_errors else math.inf
        overdue = max(self._timeout, self._crew.timing.timeout.total_seconds() / 2)
        transfer = None
        try:
            while True:
                evictions.policy = patient._replace(hung_after=hung_after)
                try:
                    iteration = vote()
                    break
                except IterationTimeoutError:
                    before, transfer = transfer, self._evidence.transfer()
                    if transfer not in (None, before):
                        continue
                    if max(evictions.quiet.values(), default=0) < overdue:
                        raise
                    hung_after, evictions.quiet = self._timeout, {}
        finally:
            evictions.policy = patient
        if iteration.committed and not (iteration.left or iteration.rejoined):
            self._watch.end_outage()
        with suppress(StoreUnreachableError):  # another rank may have closed the barrier before this one has looked
            for member in () if iteration.rejoined else iteration.left:
                if (mark := self._evidence.eviction_at(member, iteration.number - 1)) is not None:
                    evictions.tell(member, mark)
        return iteration

    def in_quarantine(self, ranks: Iterable[int]) -> frozenset[int]:
        """Return those of the absent `ranks` that have evicted themselves, and so stay out of the crew for a while.

        The result is empty if the store is unreachable.
        """
        with suppress(StoreUnreachableError):
            marks = {rank: self._evidence.eviction_of(rank) for rank in ranks}
            return frozenset(
                rank
                for rank, mark in marks.items()
                if mark is not None and mark.cause != HUNG and mark.iteration >= self._met_at.get(rank, 0)
            )
        return frozenset()


def _failing(error: CollectiveError, reports: dict[int, HealthReport], own_errors: int) -> str:
    if own_errors:
        return f"the attempts fail with an error of its own: {error}"
    for rank, report in reports.items():
        if report.own_errors:
            return f"it has no state, and rank {rank}, which has, fails to connect with it: {report.reason}"
    return f"it has no state, and the attempts fail while it takes part: {error}"
