"""A host's membership in the crew of hosts, and the few requests that its other ranks make to the job's store."""

import logging
import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

from torch.distributed import Store

from coxless.errors import CoxlessError, IterationTimeoutError, StoreUnreachableError
from coxless.hosts.decision import encode, encode_error
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.variables import variable
from coxless.runtime import admission
from coxless.runtime.abandoned_ranks import still_away
from coxless.runtime.config import Timing, World
from coxless.runtime.crew import Crew, driver_of, limit_loop
from coxless.runtime.launchers import JOB_STORE
from coxless.runtime.peers.evictions import WARN_AFTER, EvictionPolicy
from coxless.runtime.run_identity import prefix_of, wanted_run
from coxless.runtime.secret import read_token
from coxless.stores.connection import Connection
from coxless.stores.torch_stores import address

logger = logging.getLogger(__name__)


SIZE = keys.published("ranks_of_a_host")
_CONNECT = timedelta(seconds=2)
_RETURN_POLL = 0.2
"""Seconds between checks of whether missing hosts have come back. Each rank of the job polls."""


class Membership:
    """One rank's access to the job's store. On a host's leader (local rank 0), it also joins the crew of hosts."""

    def __init__(self, store: Store, hosts: World, timing: Timing, run_id: str, *, size: int) -> None:
        """Prepare this rank's access to `store`, the job's store, without connecting to it or joining the job.

        `hosts` has this host's index, the number of hosts and their minimum. `size` is the number of ranks per host.
        """
        self.store, self.hosts, self.timing, self.run_id = store, hosts, timing, run_id
        self.crew: Crew | None = None
        """The crew in which each host is one rank. Set only on the leader, from its join to its leave; else None."""
        self._size, self._token = size, read_token(os.environ)
        self._hung_after: float | None = None

    def admit(self) -> None:
        """Raise NotAdmittedError if the job is known to have another secret. It writes nothing."""
        with suppress(StoreUnreachableError):  # the leader's crew checks it, too
            self.ask(lambda connection: admission.check(connection, self._token, connection.prefix))
        admission.tokens[self.store] = self._token

    def decide(self, ok: bool, holds: bool, deadline: float) -> str:
        """Agree on the next iteration with the other hosts' leaders, and return it as text for this host's ranks.

        Only the host's leader (local rank 0) calls it, and joins the job first if necessary. Any CoxlessError but the
        two below is returned as text too, so that `decision.decode` raises it on all ranks of the host.

        Args:
            ok: Whether the step worked on all ranks of this host.
            holds: Whether all of them have the up-to-date training state.
            deadline: When to give up, on time.monotonic().

        Raises:
            IterationTimeoutError: The call may be repeated.
            StoreUnreachableError: The call may be repeated.
        """
        try:
            crew = self.crew or self._join(deadline)
            previous = crew.iteration
            iteration = crew.advance(ok, holds=holds, timeout=left_until(deadline))
            return encode(iteration, previous)
        except IterationTimeoutError, StoreUnreachableError:
            raise
        except CoxlessError as error:
            return encode_error(error)

    def _join(self, deadline: float) -> Crew:
        while self.crew is None:
            try:
                theirs = self.ask(lambda connection: connection.compare_set(SIZE, "", str(self._size)))
                if theirs != str(self._size):
                    raise CoxlessError(
                        f"host {self.hosts.rank} has {self._size} ranks, and the other hosts of run {self.run_id!r} "
                        f"have {theirs[:20]}: start the same number on each"
                    )
                run = wanted_run(self.run_id)
                self.crew = Crew(
                    self.store, self.hosts, self.timing, limit=_CONNECT, run=run, of_hosts=True, token=self._token
                )
            except StoreUnreachableError:
                if time.monotonic() >= deadline:
                    raise
        absences = driver_of(self.crew).peers.absences
        absences.is_quiet, absences.noun = False, "replica" if variable(JOB_STORE, os.environ) else "host"
        self.crew.publish("ranks_of_a_host", str(self._size))  # so that it comes back after a loss of the store
        if self._hung_after is not None:
            evict_after(self.crew, self._hung_after)
        return self.crew

    def evict_after(self, seconds: float) -> None:
        """Make this host evict any other host whose training loop hangs for `seconds`. Infinity turns that off.

        The setting is kept when this host leaves and rejoins the job.
        """
        self._hung_after = seconds
        if self.crew is not None:
            evict_after(self.crew, seconds)

    def await_return(
        self, hosts: frozenset[int], iteration: int, deadline: float, needless: Callable[[], bool]
    ) -> frozenset[int]:
        """Wait for `hosts` to ask to rejoin the job, and return those that have not.

        The wait ends at `deadline`, on time.monotonic(), or when none of the missing hosts will be restarted. It
        returns an empty set as soon as `needless()` is true, or the job's latest iteration is no longer number
        `iteration`.
        """
        away = hosts

        def watch(connection: Connection) -> None:
            nonlocal away
            while not needless():
                away, expected = still_away(connection, iteration, hosts)
                if not expected or time.monotonic() >= deadline:
                    return
                time.sleep(_RETURN_POLL)
            away = frozenset()

        while away:
            try:
                self.ask(watch)
                break
            except StoreUnreachableError:
                if time.monotonic() >= deadline:
                    break
                time.sleep(_RETURN_POLL)
        return away

    def leave(self) -> None:
        """Take this host out of the job's crew. Does nothing unless this rank has joined it as the host's leader."""
        crew, self.crew = self.crew, None
        if crew is not None:
            crew.leave()

    def set_best_effort(self, key: str, value: str) -> None:
        """Set a key in the job's store, with best effort: a failure is only logged."""

        def write(connection: Connection) -> None:
            connection.set(key, value)
            connection.ping()

        try:
            self.ask(write)
        except StoreUnreachableError as error:
            logger.info("%s was not written: %s", key, error)

    def ask[T](self, question: Callable[[Connection], T]) -> T:
        """Return `question(connection)`, on a temporary connection to the job's store. Raises StoreUnreachableError."""
        connection = Connection(self.store, limit=_CONNECT, world_size=self.hosts.world_size)
        connection.prefix = prefix_of(self.run_id)
        try:
            return question(connection)
        except ConnectionBroken:
            raise StoreUnreachableError(f"the store at {address(self.store)} does not answer") from None
        finally:
            connection.close()


def evict_after(crew: Crew, seconds: float) -> None:
    """Make this rank evict a member of `crew` whose training loop hangs for `seconds` while this rank waits for it.

    A loop hangs while it makes no call of the crew. Infinity turns eviction off. A finite limit is also published, so
    that `coxless run` knows when this rank's own loop counts as hung.
    """
    look_every = min(0.5, crew.timing.heartbeat_timeout.total_seconds() / 10)
    driver_of(crew).peers.evictions.policy = EvictionPolicy(look_every, min(WARN_AFTER, seconds / 2), seconds)
    limit_loop(crew, seconds if math.isfinite(seconds) else 0.0)


def left_until(deadline: float) -> timedelta:
    """Return the time left until a deadline on time.monotonic(), but at least 0.1 s, so that one request fits."""
    return timedelta(seconds=max(0.1, deadline - time.monotonic()))
