"""`Crew`, the object through which training code agrees with the other ranks on each iteration."""

import logging
import math
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import Self

from torch.distributed import Store, TCPStore

from coxless._internal.processes import ProcessId
from coxless.errors import CoxlessError, CrewEndedError, IterationTimeoutError, StoreUnreachableError, SupersededError
from coxless.events import happened
from coxless.metrics.catalogue import ITERATION, PARTICIPANTS, RUN
from coxless.metrics.counts import COUNTS
from coxless.protocol import Decision, RankState, advance, enter, keys
from coxless.protocol.notes import ProcessNote, parse_as
from coxless.protocol.text import printable
from coxless.protocol.values import (
    MOST_RANKS,
    Member,
    flag_of,
    parse_member,
    parse_published,
    parse_record,
    published_text,
)
from coxless.runtime import admission
from coxless.runtime.abandoned_ranks import still_away
from coxless.runtime.config import Timing, World
from coxless.runtime.crew.epoch_log import log_epoch
from coxless.runtime.crew.leaving import LeaveCallbacks
from coxless.runtime.driver import Driver
from coxless.runtime.failure_detector import FailureDetector
from coxless.runtime.fast_path import FastPath, fast_path
from coxless.runtime.fault_injection import observers_of_crew
from coxless.runtime.housekeeping import Housekeeper
from coxless.runtime.iteration import Iteration, iteration_from
from coxless.runtime.launchers import Ending, cause_of, launched_ranks, tell_ending, tell_job, tell_member
from coxless.runtime.moving import is_followed, is_on_a_lost_machine
from coxless.runtime.peers.absences import long_silence
from coxless.runtime.peers.deaths import DeathWatch, overdue_after
from coxless.runtime.peers.releases import agree_on_release
from coxless.runtime.peers.reports import error_key
from coxless.runtime.permit_gate import Gate, announce, has_permits
from coxless.runtime.predecessor import Predecessors
from coxless.runtime.progress_check import ProgressCheck
from coxless.runtime.recording import recorder_from_env
from coxless.runtime.run_identity import (
    ANY_RUN,
    POLL_INTERVAL,
    Claim,
    Wanted,
    delete_given_up,
    prefix_of,
    refuse_other,
)
from coxless.runtime.secret import AuthToken, read_token
from coxless.stores.connection import Connection
from coxless.stores.outage import Outage
from coxless.stores.torch_stores import CONNECT_TIMEOUT, address, runs_server

logger = logging.getLogger(__name__)

LEAVE_PATIENCE = 2.0
"""How long (s) leaving may take when the store does not answer."""
INTERRUPTED_PATIENCE = 0.25
"""Replaces `LEAVE_PATIENCE` after Ctrl-C or anything else that ends the process."""
LAST_OUT_PATIENCE = 10.0
"""How long (s) a rank that runs the store in its own process waits for the others to leave."""
RETURN_POLL = 0.05
"""The time (s) between two looks at whether missing ranks have come back."""


class Crew:
    """One rank's handle on the crew: the live ranks of a job, which agree on each iteration and who takes part.

    `join` makes it, one thread uses it, and `leave` or the end of the `with` block ends it.

    Do not use it across fork: make it in the process that uses it (TCPStore clients do not survive fork).
    """

    def __init__(
        self,
        store: Store,
        world: World,
        timing: Timing,
        *,
        limit: timedelta = CONNECT_TIMEOUT,
        run: Wanted = ANY_RUN,
        of_hosts: bool = False,
        token: AuthToken | None = None,
    ) -> None:
        """Connect to the store and reserve it for this rank's run (one launch of a job); on failure, clean up.

        Args:
            store: The store that all ranks share. The crew uses clones of it.
            world: This process's rank, the world size, and the fewest ranks with which the job may go on.
            timing: The heartbeat interval and the timeouts.
            limit: How long connecting to the store may take.
            run: The run to join. By default, the one that the ranks on this store agree on.
            of_hosts: Whether this is a crew with one member per host (`coxless.hosts`). Such a member is not reported
                to `coxless run`, which watches another store, and its trace goes to the subfolder `hosts`.
            token: The job's secret. By default, that of the environment.
        """
        began, token = time.monotonic(), token or read_token(os.environ)
        self.world = world
        self.timing = timing
        self.store = store
        """The store that was given, for process groups and the like: use a clone of it, under a PrefixStore."""
        self._iteration: Iteration | None = None
        self._fast: FastPath | None = None
        self._vote: tuple[bool, bool | None] = (True, None)
        self._without_update: Iteration | None = None
        self._left = False
        self._pid = os.getpid()
        self._before_leave = LeaveCallbacks()
        self._of_hosts = of_hosts
        self._is_the_job = not of_hosts
        """Whether the members are all ranks of the job."""
        self._decided_at = began
        self._timeout = timing.timeout.total_seconds()
        self._over: CoxlessError | None = None
        silence = {
            "timeout": timing.heartbeat_timeout.total_seconds(),
            # At a barrier a rank reads heartbeats once in each patience. A longer gap means that it could not.
            "longest_gap": 2 * timing.patience.total_seconds() + 1.0,
        }
        self._failure_detector = FailureDetector(**silence)
        self._state = RankState(
            rank=world.rank,
            world_size=world.world_size,
            min_ranks=world.min_ranks,
            nonce=os.urandom(4).hex(),
            generation="",
        )
        faults = observers_of_crew()
        outage = self._outage = Outage(rank=world.rank)
        outage.first = of_hosts or world.rank == 0  # each host has a log of its own
        with ExitStack() as opened:
            self._recorder = recorder_from_env(f"rank{world.rank}", below="hosts" if of_hosts else "")
            if self._recorder is not None:
                opened.callback(self._recorder.close)
                self._recorder.start(self._state)
            connection = Connection(store, limit=limit, outage=outage, world_size=world.world_size)
            opened.callback(connection.close)
            self._driver = Driver(
                connection=connection,
                state=self._state,
                failure_detector=self._failure_detector,
                patience=timing.patience,
                join_timeout=timing.join_timeout.total_seconds(),
                announce=self._announce,
                follow=self._follow,
                token=token,
                observers=faults,
                recorder=self._recorder,
            )
            if not run.is_claimed and (of_hosts or not launched_ranks(world.rank)):
                interval = timing.heartbeat_interval.total_seconds()
                self._driver.predecessors = Predecessors(world.rank, interval, run.restarted)
            absences = self._absences = self._driver.peers.absences
            absences.long_silence = long_silence(timing.heartbeat_interval.total_seconds(), silence["timeout"])
            absences.is_quiet = of_hosts
            self._driver.peers.launched = range(MOST_RANKS) if of_hosts else launched_ranks(world.rank)
            absences.on_wait = self._leave_fast_path
            self._driver.ask(partial(admission.check, token=token))
            claim = Claim(connection, run, address(store), **silence)
            while (settled := self._driver.ask(lambda _: claim.settle())) is None:
                time.sleep(POLL_INTERVAL)
            self.run_id = settled
            """The run that this rank belongs to. A name that nobody has given is final from the first iteration on."""
            self._driver.belong_to(settled, named=run.in_empty_store is not None)
            self._driver.ask(partial(admission.admit, token=token))
            admission.tokens[store] = token
            self._driver.ask(agree_on_release)
            self._driver.ask(Connection.agree_on_barrier)
            self._driver.may_get_a_gate = isinstance(store, TCPStore)
            if is_followed(store) or (isinstance(store, TCPStore) and self._driver.ask(has_permits)):
                self._driver.gate = Gate(connection, self._state)
                self._driver.ask(announce)
                self._driver.peers.is_on_a_lost_machine = partial(is_on_a_lost_machine, of_hosts=of_hosts)
            second = Connection(
                store,
                limit=max(timedelta(0), limit - timedelta(seconds=time.monotonic() - began)),
                outage=outage,
                world_size=world.world_size,
            )
            opened.callback(second.close)
            self._housekeeper = Housekeeper(
                second,
                interval=timing.heartbeat_interval.total_seconds(),
                stall=math.inf if timing.stall_timeout is None else timing.stall_timeout.total_seconds(),
                recorder=self._recorder,
            )
            self._housekeeper.belong_to(settled)
            self._housekeeper.is_provisional = partial(getattr, self._driver, "provisional")
            self._deaths = DeathWatch(
                self._housekeeper, expects_others=world.world_size > 1, overdue=overdue_after(timing)
            )
            opened.callback(self._deaths.close)
            self._pace = self._housekeeper.pace
            self._note_times = self._pace.note
            COUNTS.tell(RUN, world.rank, label=settled)
            COUNTS.tell(ITERATION, world.rank, 0)
            COUNTS.share()
            # Published again if the store loses it.
            self._housekeeper.publish(keys.BARRIER_KIND, connection.barrier_kind)
            self._progress_check = ProgressCheck(self._driver)
            self._opened = opened.pop_all()

    # --- who and where

    @property
    def rank(self) -> int:
        """Which rank this process is, 0 to world_size - 1."""
        return self.world.rank

    @property
    def member(self) -> Member:
        """This process's identity: its rank, and which restart of it this is. Known from the first iteration on."""
        return self._state.me

    @property
    def iteration(self) -> Iteration | None:
        """The latest iteration that this rank takes part in; None before the first."""
        return self._iteration

    def get_global_iteration(self) -> int:
        """Read from the store the number of the latest iteration that the ranks have agreed on; 0 before the first.

        Raises:
            StoreUnreachableError: The store did not answer within a few seconds.
        """
        text = self._driver.ask(lambda connection: connection.read(keys.REGISTER))
        return 0 if text is None else parse_record(text).iteration

    def get_active_ranks_for_coordination(self) -> list[int]:
        """Return the ranks of the present iteration that seem alive, judging by their heartbeats.

        This is only for information: another rank may get another answer.

        Raises:
            StoreUnreachableError: The store did not answer within a few seconds.
        """
        if self._iteration is None:
            return [self.rank]
        participants, peers = self._iteration.participants, self._driver.peers
        return self._driver.ask(lambda _: [m.rank for m in participants if m == self.member or not peers.suspects(m)])

    def publish(self, name: str, value: str) -> None:
        """Publish a text in the store, for ranks that come later.

        It is written soon, in the background, and again if the store loses its data while this rank is in the crew. It
        is a hint, not a decision: the last writer wins.

        Args:
            name: 1 to 200 printable ASCII characters.
            value: At most 64 KiB of ASCII text.

        Raises:
            ValueError: For any other name or value.
        """
        self._housekeeper.publish(*published_text(name, value))

    def published(self, name: str) -> str | None:
        """Read the text that any rank has stored under this name with `Crew.publish`; None if there is none.

        Raises:
            StoreUnreachableError: The store did not answer within a few seconds.
            CorruptStoreError: The stored value is not one that a rank could have written.
        """
        key, _ = published_text(name, "")
        text = self._driver.ask(lambda connection: connection.read(key))
        return None if text is None else parse_published(key, text)

    def send_heartbeat(self) -> None:
        """Send a heartbeat now.

        A thread sends one every `heartbeat_interval`, so most programs do not need this. A loop with a `stall_timeout`
        calls it during work that takes longer than that.
        """
        self._housekeeper.alive()
        self._housekeeper.beat_now()

    def expect_no_update(self) -> None:
        """Declare that this iteration is not meant to update the model, for example as the loop ends with `break`.

        The log and `coxless status` then do not count it as a failed update.
        """
        self._without_update = self._iteration
        if self._recorder is not None and self._iteration is not None:
            self._recorder.without_update = self._iteration.number

    def waited(self, seconds: float) -> None:
        """Report time that this rank has spent waiting for the others outside of `advance`.

        `coxless status` and the metrics then can tell which rank is slow. `DataParallel` calls this. Call it yourself
        if your loop waits in collectives of its own.

        Args:
            seconds: How long it has waited since the last call.
        """
        self._pace.in_collectives += seconds

    # --- iterations

    def iterations(self, *, until: int | None = None) -> Iterator[Iteration]:
        """Yield every iteration that this rank takes part in, and agree with the others on the next after each body.

        If the others went on without this rank, its next iteration has `rejoined` set. After an error, call this again
        to continue: it yields the interrupted iteration again, or, if the error came from `advance`, the next one.

        Args:
            until: The number of the last iteration to yield, counted for the whole job. Afterwards
                `crew.iteration.committed` says whether its update counts. If the others have already finished it and
                left, the loop just ends, and `crew.iteration` is None if this rank took part in no iteration.

        Raises:
            CoxlessError: Any error of `Crew.advance`, such as a timeout.
        """
        if until is not None and until < 0:
            raise ValueError(f"until must be at least 0, not {until}")
        try:
            iteration = self._iteration
            if iteration is None or self._driver.owes(iteration.number):
                iteration = self.advance()
            while until is None or iteration.number <= until:
                self._vote = (True, None)
                yield iteration
                ok, holds = self._vote
                iteration = self.advance(ok, holds=holds)
        except CrewEndedError:
            if until is None or self._state.record.iteration <= until:
                raise
            logger.warning("rank %d is too late: the others have finished iteration %d and left", self.rank, until)

    def vote(self, ok: bool, *, holds: bool | None = None) -> None:
        """Report whether this rank's step worked, inside a loop over `Crew.iterations`. Without a call it counts as ok.

        `holds` says whether this rank still has a valid model state. By default it does if its step worked or it had
        the state before.
        """
        self._vote = checked_vote(ok, holds)
        self._housekeeper.alive()

    def advance(self, ok: bool = True, *, holds: bool | None = None, timeout: timedelta | None = None) -> Iteration:
        """Vote on whether this rank's step worked, wait at the barrier for the others, and return the next iteration.

        The first call waits for the job to start, or joins one that runs. Its vote is not used.

        Args:
            ok: This rank's step worked. The update is committed only if every member that goes on says so.
            holds: Whether this rank holds the model state now. By default it does if its step worked or it held the
                state before.
            timeout: How long this call may take, by default the `timeout` that was given to `join`.

        Raises:
            IterationTimeoutError: Ranks were missing for `timeout`. The message names them. The call may be repeated:
                it continues to wait, with the vote that was given first.
            StoreUnreachableError: The store did not answer for `timeout`. The call may be repeated, too.
            SupersededError: A newer process of this rank has taken over. This error is final, as are those below.
            OtherRunError: In the first call: another process of this rank is alive.
            CrewEndedError: Fewer than min_ranks are here, and nobody else will come.
            CorruptStoreError: The store holds a value that no member wrote.
            ReleaseMismatchError: A rank with an incompatible coxless version has tried to join, before the first
                iteration or after the store lost its data.
        """
        began = time.monotonic()
        if ok is not True or holds is not None:
            ok, holds = checked_vote(ok, holds)
        if timeout is not None and not (isinstance(timeout, timedelta) and timeout > timedelta(0)):
            raise ValueError(f"timeout must be a datetime.timedelta longer than zero, not {timeout!r}")
        fast, iteration = self._fast, None
        try:
            self._housekeeper.failure.check()
            if fast is not None and ok:
                iteration = fast(self._iteration, began)
            if iteration is None:
                seconds = self._timeout if timeout is None else timeout.total_seconds()
                iteration = self._advance(ok, holds, began, seconds)
        except IterationTimeoutError, StoreUnreachableError:
            self.waited(time.monotonic() - began)  # the advance that ends the iteration knows only its own time
            if timeout is None:  # a caller with a timeout of its own expects this, and calls again
                self._tell_ending(sys.exception())
            raise
        except CoxlessError as error:
            if self._over is None and isinstance(error, SupersededError):
                error.args = (f"{error}{self._successor()}",)
                happened("superseded", logger, logging.INFO, "%s", error, rank=self.rank)
                self._tell_ending(error)
            self._over, self._fast = error, None
            raise
        made = iteration.committed and not iteration.rejoined
        self._decided_at = time.monotonic()
        self._note_times((began, self._decided_at, self._pace.in_collectives, iteration.number, made))
        # Last, with no call after it. An exception from a signal handler strikes either before it, and the next call
        # returns the iteration, or after it, and the caller has the iteration.
        self._iteration = iteration
        return iteration

    def _advance(self, ok: bool, holds: bool | None, began: float, seconds: float) -> Iteration:
        """Agree on the next iteration by the full protocol, when the shortcut for fault-free steps does not apply.

        Args:
            ok: Whether this rank's step worked.
            holds: Whether this rank has the model state. None means that it does if its step worked or it had it
                before.
            began: When the caller's `advance` began, on time.monotonic().
            seconds: The timeout, counted from `began`.
        """
        if self._over is not None:
            raise self._over
        if self._left:
            raise CoxlessError(f"rank {self.rank} has left the crew: join again to take part")
        previous, housekeeper = self._iteration, self._housekeeper
        if housekeeper.other_run:
            refuse_other(housekeeper.other_run, self.run_id, address(self.store))
        self._before_leave.user = threading.current_thread()
        housekeeper.in_call()
        try:
            iteration = iteration_from(self._decide(previous, ok, holds, began + seconds), previous)
        finally:
            housekeeper.alive()
        housekeeper.iteration = iteration.number
        if iteration.rejoined:
            housekeeper.first, housekeeper.failed = iteration.number, 0
        elif not iteration.committed and previous is not self._without_update:
            housekeeper.failed += 1
            failed = iteration.number - 1
            message = "the update of iteration %d does not count"
            happened("update_failed", logger, logging.INFO, message, failed, rank=self.rank, iteration=failed)
        if previous is None or iteration.epoch != previous.epoch:
            self._begin_epoch(iteration, previous, time.monotonic() - began)
        else:
            self._absences.decided(iteration, first=False)
        watched = self.timing.stall_timeout is not None
        self._fast = fast_path(self._driver, housekeeper, iteration, timeout=self._timeout, watched=watched)
        return iteration

    def _leave_fast_path(self) -> None:
        self._fast = None

    def _decide(self, previous: Iteration | None, ok: bool, holds: bool | None, deadline: float) -> Decision:
        driver, state = self._driver, self._state
        try:
            decision = driver.decided(0 if previous is None else previous.number)
            if decision is not None:
                return decision
            if driver.unfinished:
                return driver.run(None, deadline=deadline)
            if previous is None:
                return driver.run(enter(state), deadline=deadline)
            flag = flag_of(ok, holds=previous.holds if holds is None else holds)
            return driver.run(advance(state, flag), deadline=deadline)
        finally:
            if state.deletions:
                self._housekeeper.delete(state.deletions)
                state.deletions = []

    def _begin_epoch(self, iteration: Iteration, previous: Iteration | None, seconds: float) -> None:
        participants = iteration.participants
        self._pace.epoch_began = time.monotonic()
        self._housekeeper.participants = participants
        self._deaths.update(self.member, participants)
        self._failure_detector.forget_all_but(set(participants))
        # The lowest rank that was also in the previous iteration cleans up, since it knows which members have left.
        first = next((member for member in participants if member not in iteration.joined), None)
        self._outage.first = self._of_hosts or iteration.index == 0
        pause = seconds if iteration.committed else time.monotonic() - self._decided_at  # a failed step is lost too
        self._absences.decided(iteration, first=first == self.member and not iteration.rejoined, pause=pause)
        if self._is_the_job:
            COUNTS.tell(PARTICIPANTS, self.rank, len(participants))
        if first == self.member and not iteration.rejoined and (iteration.left or iteration.joined):
            self._housekeeper.delete(map(keys.heartbeat, iteration.left))
            self._housekeeper.sweep(iteration.number - 1, participants)
        log_epoch(self.rank, iteration, previous, seconds)

    def trouble(self) -> str | None:
        """Return the reason why the present iteration cannot complete, such as a dead rank; None if none is known.

        Poll this while waiting in a collective: not every backend notices that a peer has died or given up. A call
        reads the latest decision and a few ranks' heartbeats from the store, taking the ranks in turn. If the store
        does not answer, it returns None within a few seconds, and the next call reconnects.
        """
        if self._iteration is None:
            return None
        self._housekeeper.alive()
        try:
            return self._progress_check.trouble(self._iteration)
        except StoreUnreachableError:
            return None

    def await_return(self, ranks: Iterable[int], timeout: timedelta) -> frozenset[int]:
        """Wait for restarted or dropped ranks to ask to rejoin, so that they take part in the next iteration.

        Call it between two calls of `advance`. It does not wait for a rank that `coxless run` will not restart. While
        the store does not answer, it goes on waiting, and may overrun `timeout` by a few seconds. The metrics count the
        time as waiting for others. Two ranks may get different answers: only the next `advance` decides who takes part.

        Args:
            ranks: The ranks to wait for.
            timeout: How long to wait at most. With zero it looks once.

        Returns:
            The ranks that have not come. Empty if the crew has gone beyond the present iteration, or the store has
            lost it.

        Raises:
            ValueError: `timeout` is negative, or no timedelta.
            CoxlessError: This rank has no iteration yet, or has left.
        """
        if not isinstance(timeout, timedelta) or timeout < timedelta(0):
            raise ValueError(f"timeout must be a datetime.timedelta of zero or more, not {timeout!r}")
        if self._left or self._iteration is None:
            raise CoxlessError(f"rank {self.rank} is in no iteration: call await_return between two advances")
        began, number = time.monotonic(), self._iteration.number
        away = wanted = frozenset(ranks) - {self.rank}
        expected = bool(wanted)
        self._housekeeper.in_call()
        try:
            while expected:
                with suppress(StoreUnreachableError):
                    away, expected = self._driver.ask(lambda connection: still_away(connection, number, wanted))
                left = began + timeout.total_seconds() - time.monotonic()
                if not expected or left <= 0:
                    break
                time.sleep(min(RETURN_POLL, left))
        finally:
            self._housekeeper.alive()
            self.waited(time.monotonic() - began)
        return away

    def _announce(self, member: Member) -> None:
        """Start sending heartbeats and status under this process's identity, `member`, and tell it to `coxless run`."""
        if not self._of_hosts:
            tell_member(prefix_of(self.run_id), member)
        if self._driver.gate is not None:
            tell_job(member)
        timing = self.timing
        note = ProcessNote(
            member=str(member),
            host=socket.gethostname(),
            **ProcessId.own()._asdict(),
            parent=os.getppid(),
            world_size=self.world.world_size,
            min_ranks=self.world.min_ranks,
            heartbeat_interval=timing.heartbeat_interval.total_seconds(),
            heartbeat_timeout=timing.heartbeat_timeout.total_seconds(),
            join_timeout=timing.join_timeout.total_seconds(),
            timeout=self._timeout,
        )
        housekeeper = self._housekeeper
        housekeeper.describe(note, lambda: self._driver.unfinished or housekeeper.alive_at == math.inf)
        housekeeper.beat_as(member)
        self._deaths.update(member)

    def _follow(self, run_id: str) -> None:
        """Give up this rank's provisional run for `run_id`, which has the store now."""
        given_up, self.run_id = self.run_id, run_id
        message = "the store had lost its data: rank %d joins run %r, and gives up run %r, which had not begun"
        logger.warning(message, self.rank, run_id, given_up)
        self._housekeeper.belong_to(run_id)
        self._housekeeper.soon(partial(delete_given_up, given_up))
        COUNTS.tell(RUN, self.rank, label=run_id)

    def _successor(self) -> str:
        """Return an error-message sentence with the PID and host of the process that replaced this one, or ""."""
        try:
            note = parse_as(ProcessNote, self._driver.ask(lambda store: store.read(keys.process_note(self.rank))))
        except CoxlessError:
            return ""
        if note is None or not parse_member(note.member).replaces(self.member):
            return ""
        return f". The newer one is process {note.pid} on host {printable(note.host[:255])}"

    def _tell_ending(self, error: BaseException | None) -> None:
        housekeeper = self._housekeeper
        progressed = self._iteration is not None and self._iteration.number > housekeeper.first + housekeeper.failed
        final = self._over if isinstance(self._over, SupersededError) else error
        tell_ending(Ending(*cause_of(final), self._left and not self._of_hosts, progressed, self._timeout))

    # --- the end

    def before_leave(self, callback: Callable[[BaseException | None], None]) -> None:
        """Register `callback` to be called once before this rank leaves the crew, while `advance` still works.

        It runs on the thread that leaves. Its argument is the exception that ends the `with` block, or the one that is
        being handled when `leave` is called. It is None for a clean end, which includes SystemExit with code 0 or None.
        If the callback raises, the rank still leaves, and the error propagates. Callbacks run newest first, and never
        in a forked child.

        If the script never leaves a crew that it has joined on the main thread, the rank leaves at interpreter exit,
        provided that RANK is set or an error of coxless has ended the script. The argument is then the uncaught
        exception, or None after any `sys.exit`, whose code Python does not tell. If a callback raises there, the
        traceback is printed and the exit code is 1.

        Raises:
            CoxlessError: This rank has left.
        """
        if self._left:
            raise CoxlessError(f"rank {self.rank} has left the crew: join again to take part")
        self._before_leave.add(callback, self)

    def leave(self) -> None:
        """Leave the job cleanly, so that the others do not wait for the heartbeat timeout. A second call is harmless.

        It takes a few seconds at most, even when the store does not answer. Only a rank that runs the store in its own
        process waits for the others to leave, for at most ten seconds: they need the store until then.

        The callbacks of `before_leave` run first. What they raise propagates.
        """
        self._before_leave.call(sys.exception(), self)
        self._leave(sys.exception(), last_out=True, patience=LEAVE_PATIENCE)

    def _leave(self, error: BaseException | None, *, last_out: bool, patience: float) -> None:
        if self._left or os.getpid() != self._pid:  # a forked child that exits must not leave in its parent's name
            return
        self._fast, self._left = None, True
        self._tell_ending(error)
        if self._recorder is not None:
            self._recorder.left(error)
        is_superseded = isinstance(error, SupersededError)  # the rank's keys are its successor's then
        if isinstance(error, Exception) and not is_superseded and self._iteration is not None:
            self._housekeeper.publish(error_key(self.rank), f"{self.member} {ascii(type(error).__name__)[1:-1]}")
        self._housekeeper.leave(patience=patience)
        if last_out and self._iteration is not None and runs_server(self.store):
            others = [member for member in self._iteration.participants if member != self.member]
            staying = self._housekeeper.await_the_others(others, patience=LAST_OUT_PATIENCE)
            if ranks := ", ".join(str(member.rank) for member in staying):
                message = "rank %d runs the store in its own process and ends it now: ranks %s have not left"
                logger.warning(message, self.rank, ranks)
        self._opened.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._before_leave.call(value, self)
        interrupted = kind is not None and not issubclass(kind, Exception)
        # An error must not be delayed, least of all Ctrl-C.
        self._leave(value, last_out=kind is None, patience=INTERRUPTED_PATIENCE if interrupted else LEAVE_PATIENCE)


def checked_vote(ok: bool, holds: bool | None) -> tuple[bool, bool | None]:
    """Validate a rank's vote (`ok`: its step worked; `holds`: it has the model state), and return `(bool(ok), holds)`.

    Raises ValueError for ok=True with holds=False, since a rank whose step worked has the state.
    """
    if ok and holds is False:
        raise ValueError("ok=True with holds=False: a rank whose step worked holds the model state; vote ok=False")
    return bool(ok), holds
