"""`CrewOfHosts`: one rank's handle on a two-level crew, with the methods that training code calls."""

import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Self

import torch.distributed as dist

from coxless.errors import CoxlessError, CrewEndedError, IterationTimeoutError, StoreUnreachableError
from coxless.hosts import steps
from coxless.hosts.decision import KEY, decode
from coxless.hosts.lane import Lane
from coxless.hosts.membership import Membership, evict_after, left_until
from coxless.metrics.catalogue import PARTICIPANTS
from coxless.metrics.counts import COUNTS
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.values import DEAD, parse_published, published_text
from coxless.runtime.abandoned_ranks import still_away
from coxless.runtime.config import World, prepare_nccl
from coxless.runtime.crew import Crew, LeaveCallbacks, checked_vote, driver_of, in_call, watch_deaths
from coxless.runtime.iteration import Iteration
from coxless.runtime.run_identity import prefix_of
from coxless.stores.connection import Connection
from coxless.stores.torch_stores import fresh_clone

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

_TROUBLE = "trouble"
_OF_TORCH = "default_pg"
"""The key prefix of torch's default process group. If the host's store has such keys, `coxless run` restarts the
host's ranks together."""
_RELAY = 1.0
"""How often, in seconds, a leader that waits for its ranks polls the crew of hosts for a fault."""
_PAUSE = 0.1
"""Seconds between checks of whether the host has all its ranks again."""


class CrewOfHosts:
    """One rank's handle on a two-level crew, in which one rank per host (its leader) speaks for that host.

    `join` returns it, and `DataParallel` takes it in place of a `Crew`.

    Its iterations list all ranks of the hosts that take part. All ranks of a host share one `Member.incarnation`.
    """

    def __init__(self, local: Crew, membership: Membership) -> None:
        """Combine `local`, the crew of this host's ranks, with `membership`, the host's access to the job's store.

        From now on, only this object may call `local.advance`.
        """
        self._local, self._membership = local, membership
        self._size = local.world.world_size
        self.store = membership.store
        """The job's store, for process groups."""
        self.run_id = membership.run_id
        """The run that this rank belongs to."""
        self.rank = membership.hosts.rank * self._size + local.rank
        """This process's global rank in the job."""
        hosts = membership.hosts
        self.world = World(self.rank, hosts.world_size * self._size, hosts.min_ranks * self._size)
        """This rank, the world size and `min_ranks` of the whole job, counted in ranks."""
        self.timing = local.timing
        """The timeouts, which apply within a host and between hosts."""
        self.iteration: Iteration | None = None
        """The latest iteration that this rank takes part in; None before the first."""
        self.generation = ""
        """The id that the crew of hosts has drawn at its founding."""
        self._stopped: tuple[steps.Steps, steps.Request] | None = None  # an advance that timed out, to be continued
        self._over: CoxlessError | None = None
        self._left = False
        self._before_leave = LeaveCallbacks()
        self._incomplete_since = math.inf
        self._written = ""  # the key under which the leader last wrote a decision to the host's store
        self._connection = Connection(local.store)

    @property
    def local(self) -> Crew:
        """The `Crew` of this host's ranks. Only read from it: this object calls its `advance`."""
        return self._local

    def device_mesh(
        self, device_type: str, shape: Sequence[int] | None = None, *, names: Sequence[str] | None = None
    ) -> "DeviceMesh":
        """Return a device mesh of this host's ranks, over which a model can be sharded. The host is then one replica.

        All ranks of the host call it before the first `advance` or training loop. Unless the script has done so, it
        waits for them and creates torch's default process group of them. When one dies, all have to be restarted.

        Args:
            device_type: Such as "cuda" or "cpu". It chooses the backend.
            shape: The size of each dimension. By default there is one, with all ranks of the host.
            names: The name of each dimension, such as ("dp", "tp").

        Raises:
            ValueError: The shape, or a process group that the script has made, has another number of ranks.
            CrewEndedError: A rank of this host has not come within `join_timeout`.
        """
        from torch.distributed.device_mesh import init_device_mesh

        sizes = (self._size,) if shape is None else tuple(shape)
        if math.prod(sizes) != self._size:
            raise ValueError(f"the shape {sizes} has {math.prod(sizes)} ranks: give one with this host's {self._size}")
        if device_type == "cuda":
            prepare_nccl(os.environ)
        if not dist.is_initialized():
            store = dist.PrefixStore(_OF_TORCH, fresh_clone(self._local.store))
            store.set("replica", "")  # before any rank can wait for another
            store, backend = dist.PrefixStore(self._assemble(), store), dist.get_default_backend_for_device(device_type)
            dist.init_process_group(backend, store=store, rank=self._local.rank, world_size=self._size)
        elif dist.get_world_size() != self._size:
            raise ValueError(
                f"torch's process group has {dist.get_world_size()} ranks, and this host has {self._size}: leave out "
                "init_process_group()"
            )
        return init_device_mesh(device_type, sizes, mesh_dim_names=None if names is None else tuple(names))

    def _assemble(self) -> str:
        """Wait for all ranks of this host, and return a key prefix under which they can rendezvous in the host's store.

        It is the same on all of them, and new in each call, so restarted ranks never meet under an old one. Raises
        CoxlessError after this crew's first `advance`.
        """
        if self.iteration is not None:
            raise CoxlessError("this crew has advanced already: shard the model and make its DataParallel before that")
        watch_deaths(self._local)
        deadline = time.monotonic() + self.timing.timeout.total_seconds()
        self._resign(deadline)
        while self._perform(steps.Round(True), deadline) is None:  # a process may have died after it had voted
            self._resign(deadline)
        assert self._local.iteration is not None
        return f"{self._local.iteration.epoch}:{self._local.iteration.number}"

    def _lane(self) -> Lane:
        """Return a view of this crew for a sharded model: the ranks with this local rank, one from each host.

        It blocks until all ranks of this host have called it.
        """
        return Lane(self, self._membership, self._assemble(), self._relay)

    def advance(self, ok: bool = True, *, holds: bool | None = None) -> Iteration:
        """Vote on whether this rank's step worked, and return the next iteration: see `coxless.Crew.advance`.

        If a rank of this host was lost, the call waits until that rank is back, and the whole host rejoins the job.

        Args:
            ok: This rank's step worked.
            holds: Whether this rank has the up-to-date training state although `ok` is False. By default: whether it
                had that state before the step.

        Raises:
            IterationTimeoutError: The call may be repeated.
            StoreUnreachableError: The call may be repeated.
            CrewEndedError: A rank of this host has not come back within `join_timeout`, or never will.
            CoxlessError: Any other error of `Crew.advance`; or an earlier call was interrupted, as by Ctrl-C.
        """
        ok, holds = checked_vote(ok, holds)
        if self._over is not None:
            raise self._over
        self._before_leave.user = threading.current_thread()
        deadline, last = time.monotonic() + self.timing.timeout.total_seconds(), self.iteration
        # After an exception from a signal handler, it is unknown which vote of the local crew comes next. A repeated
        # call could take part in the wrong one.
        self._over = CoxlessError(f"an advance of rank {self.rank} was interrupted: leave the crew, and join again")
        if self._stopped is None:
            run = steps.enter() if last is None else steps.advance(ok, ok or (last.holds if holds is None else holds))
            self._stopped = run, next(run)
        (run, request), self._stopped = self._stopped, None
        try:
            try:
                while True:
                    request = run.send(self._perform(request, deadline))
            except StopIteration as end:
                self.generation, _, decision = end.value.partition(" ")
            self.iteration = decode(decision, last, local_rank=self._local.rank, size=self._size)
            if last is None or last.epoch != self.iteration.epoch:
                COUNTS.tell(PARTICIPANTS, self._local.rank, self.iteration.world_size)
            if self.iteration.me.rank != self.rank:
                raise CoxlessError(
                    f"this rank was given host={self._membership.hosts.rank}, and shares its local store with host "
                    f"{self.iteration.me.rank // self._size}: start the ranks of each host as a job of their own"
                )
        except IterationTimeoutError, StoreUnreachableError:
            self._stopped, self._over = (run, request), None
            raise
        except CoxlessError as error:
            self._over = error
            raise
        self._over = None
        return self.iteration

    def _perform(self, request: steps.Request, deadline: float) -> object:
        match request:
            case steps.Round(yes):
                decided = self._round(yes, deadline)
                return decided.committed if decided.world_size == self._size and all(decided.holders) else None
            case steps.Decide(ok, holds):
                with in_call(self._local):  # a leader that waits for other hosts has not stalled
                    return self._decide(ok, holds, deadline) if self._local.rank == 0 else None
            case steps.Share(decision):
                return self._share(decision, deadline)
        self._resign(deadline)
        return None

    def _decide(self, ok: bool, holds: bool, deadline: float) -> str:
        """Return the generation of the crew of hosts, a space, and its encoded next iteration."""
        decision, crew = self._membership.decide(ok, holds, deadline), self._membership.crew
        return f"{'' if crew is None else driver_of(crew).state.record.generation} {decision}"

    def _round(self, yes: bool, deadline: float) -> Iteration:
        """Advance the crew of this host's ranks with the vote `yes`, and return that crew's next iteration.

        There `committed` says whether all voted yes, and `holders` which ranks were also in the previous iteration,
        whatever their training state. While local rank 0 waits, it passes faults of other hosts on to this host's
        ranks, which may still be blocked in a collective. `deadline` is on time.monotonic().
        """
        while True:
            crew = self._membership.crew
            until = deadline if crew is None else min(deadline, time.monotonic() + _RELAY)
            try:
                return self._local.advance(yes, holds=True, timeout=left_until(until))
            except IterationTimeoutError, StoreUnreachableError:
                if time.monotonic() >= deadline:
                    raise
            # A collective may have completed on the leader and hang on another rank, which cannot see the reason.
            if crew is not None and crew.iteration is not None and (trouble := crew.trouble()) is not None:
                self._relay(trouble)

    def _relay(self, trouble: str) -> None:
        """Publish `trouble`, the reason why the current iteration cannot complete, to this host's other ranks.

        Their `trouble()` then returns it. It does nothing except on the host's leader (local rank 0).
        """
        if (crew := self._membership.crew) is not None and crew.iteration is not None:
            self._local.publish(_TROUBLE, f"{crew.iteration.number} {trouble}".encode("ascii", "replace").decode())

    def _share(self, decision: str | None, deadline: float, attempts: int = 20) -> str | None:
        """Pass the encoded next iteration, `decision`, from local rank 0 to the other ranks, through the host's store.

        The other ranks give None. Returns the decision, or None on a rank that has not received it. Local rank 0 tries
        to write it up to `attempts` times, then raises StoreUnreachableError. `deadline` is on time.monotonic().
        """
        local, connection = self._local, self._connection
        assert local.iteration is not None
        connection.prefix = prefix_of(local.run_id)  # final only now that the local crew has an iteration
        key = f"{KEY}:{local.iteration.epoch}:{local.iteration.number}"
        try:
            if local.rank == 0:
                assert decision is not None
                connection.set(key, decision)
                connection.delete(self._written or KEY)  # its reply also shows that the decision has arrived
                self._written = key
            while decision is None:
                if connection.wait(key, local.timing.patience):
                    return connection.read(key)
                if local.trouble() is not None or time.monotonic() >= deadline:
                    break
        except ConnectionBroken:
            connection.reconnect(deadline)
            # The store may have lost the decision, so nobody waits for it any longer. The leader writes it again.
            if local.rank == 0 and attempts == 1:
                raise StoreUnreachableError(
                    f"the store of host {self._membership.hosts.rank} keeps hanging up"
                ) from None
            return self._share(decision, deadline, attempts - 1) if local.rank == 0 else None
        return decision

    def _resign(self, deadline: float) -> None:
        """Take this host out of the job's crew, and wait until all its local ranks are present, so that it can rejoin.

        Raises IterationTimeoutError at `deadline`, on time.monotonic(), and CrewEndedError if a rank will not come back
        or has not within `join_timeout`.
        """
        local = self._local
        if self._incomplete_since == math.inf:
            self._incomplete_since = time.monotonic()
            self._membership.leave()
            first_that_stayed = local.iteration is not None and local.iteration.source == local.iteration.index
            if self.iteration is not None and first_that_stayed and local.rank > 0:
                # Spare the other hosts a heartbeat timeout. If the leader is alive, this is a harmless false suspicion.
                leader = self.iteration.me._replace(rank=self._membership.hosts.rank)
                self._membership.set_best_effort(keys.heartbeat(leader), DEAD)
        present = local.iteration or self._round(True, deadline)
        while present.world_size < self._size:
            missing = sorted({*range(self._size)} - {member.rank for member in present.participants})
            said = f"host {self._membership.hosts.rank} lacks its ranks {missing}, and takes part only as a whole"
            if self._is_abandoned(present, missing):
                raise CrewEndedError(f"{said}: they will not all be started again. See why they ended")
            if time.monotonic() > self._incomplete_since + local.timing.join_timeout.total_seconds():
                raise CrewEndedError(f"{said}: they have not come within join_timeout. See why they ended")
            if time.monotonic() > deadline:
                raise IterationTimeoutError(said)
            time.sleep(_PAUSE)
            present = self._round(True, deadline)
        self._incomplete_since = math.inf

    def _is_abandoned(self, present: Iteration, missing: list[int]) -> bool:
        """Whether the launcher has given up restarting one of the local ranks `missing`.

        `present` is the current iteration of the crew of this host's ranks. False if the host's store does not answer.
        """

        def ask(connection: Connection) -> bool:
            answers = (still_away(connection, present.number, frozenset([rank])) for rank in missing)
            return any(away and not expected for away, expected in answers)

        with suppress(StoreUnreachableError):
            return driver_of(self._local).ask(ask)
        return False

    def trouble(self) -> str | None:
        """Return why the current iteration cannot complete, such as a dead rank, or None if no reason is known.

        Each rank checks its own host. Only the host's leader (local rank 0) asks the job's store about other hosts: the
        other ranks learn of those faults once the leader has passed them on.
        """
        if self.iteration is None:
            return None
        if (trouble := self._local.trouble()) is not None:
            return f"on this host, {trouble}"
        if self._membership.crew is not None:
            trouble = self._membership.crew.trouble()
        else:
            try:
                number, _, told = (self._local.published(_TROUBLE) or "").partition(" ")
            except StoreUnreachableError:
                return None  # a store outage does not fail the collective
            trouble = told if number == str(self.iteration.number) else None
        return trouble and trouble.replace("rank", "host")

    def await_return(self, ranks: Iterable[int], timeout: timedelta) -> frozenset[int]:
        """Wait at most `timeout` for the hosts of these global ranks to ask to rejoin: see `coxless.Crew.await_return`.

        A host asks once it has all its ranks. Only `coxless run --sharded` tells the job's store that a host has ended
        for good. Under another launcher, such a host is waited for until `timeout`.

        Returns:
            The ranks that have not come. Empty if the crew has gone on to a later iteration, or if this host has lost a
            rank meanwhile.
        """
        if not isinstance(timeout, timedelta) or timeout < timedelta(0):
            raise ValueError(f"timeout must be a datetime.timedelta of zero or more, not {timeout!r}")
        if self._left or self.iteration is None:
            return frozenset(ranks) - {self.rank}  # there is no iteration to come back to
        wanted, began = frozenset(ranks), time.monotonic()
        hosts = frozenset(rank // self._size for rank in wanted) - {self._membership.hosts.rank}
        try:
            away = self._membership.await_return(
                hosts, self.iteration.number, began + timeout.total_seconds(), self._beat_and_find_missing_rank
            )
        finally:
            self.waited(time.monotonic() - began)
        return frozenset(rank for rank in wanted if rank // self._size in away)

    def _beat_and_find_missing_rank(self) -> bool:
        """Send a heartbeat, and return whether a rank of this host is gone. False if the host's store does not answer.

        It judges by heartbeats alone. `trouble()` would also report a live rank that has voted that its step failed.
        """
        self.send_heartbeat()
        assert self._local.iteration is not None
        with suppress(StoreUnreachableError):
            return len(self._local.get_active_ranks_for_coordination()) < self._size
        return False

    def send_heartbeat(self) -> None:
        """Send a heartbeat now, to show that this rank does not hang: see `coxless.Crew.send_heartbeat`."""
        for crew in filter(None, (self._membership.crew, self._local)):
            crew.send_heartbeat()

    def expect_no_update(self) -> None:
        """Declare that this iteration is not meant to update the model: see `coxless.Crew.expect_no_update`."""
        if self._membership.crew is not None:
            self._membership.crew.expect_no_update()

    def evict_after(self, timeout: timedelta | None) -> None:
        """Set how long a hung rank or host may keep the others waiting in `advance` before they evict it.

        `coxless run` ends the hung rank, and its whole host is out of the job until that rank is back. The value is
        capped at half the timeout of `advance`, so that the eviction comes before that timeout. With None, the initial
        setting, nobody is evicted.
        """
        seconds = math.inf if timeout is None else min(timeout, self.timing.timeout / 2).total_seconds()
        self._membership.evict_after(seconds)
        evict_after(self._local, seconds)

    def waited(self, seconds: float) -> None:
        """Report that this rank has spent `seconds` waiting for the others: see `coxless.Crew.waited`."""
        self._local.waited(seconds)
        if self._membership.crew is not None:
            self._membership.crew.waited(seconds)

    def publish(self, name: str, value: str) -> None:
        """Publish the text `value` under `name` in the job's store, where any rank can read it with `published`.

        On a host's leader (local rank 0) that has joined the job, this is `coxless.Crew.publish`, which writes the text
        again if the store loses its data. Any other rank tries one write, and only logs a failure.
        """
        if self._membership.crew is not None:
            self._membership.crew.publish(name, value)
        else:
            self._membership.set_best_effort(*published_text(name, value))

    def published(self, name: str) -> str | None:
        """The text that a rank of any host has published under this name, or None. Raises StoreUnreachableError."""
        key, _ = published_text(name, "")
        text = self._membership.ask(lambda connection: connection.read(key))
        return None if text is None else parse_published(key, text)

    def before_leave(self, callback: Callable[[BaseException | None], None]) -> None:
        """Register `callback` to be called once before this rank leaves the crew: see `coxless.Crew.before_leave`.

        Its argument is the exception that makes the rank leave, or None for a clean end.
        """
        if self._left:
            raise CoxlessError(f"rank {self.rank} has left the crew: join again to take part")
        self._before_leave.add(callback, self)

    def leave(self) -> None:
        """Leave the crew cleanly. The other hosts go on without this whole host. Calling it twice is harmless."""
        self._before_leave.call(sys.exception(), self)
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._before_leave.call(value, self)
        self._left = True
        self._over = CoxlessError(f"rank {self.rank} has left the crew: join again to take part")
        self._connection.close()
        for crew in filter(None, (self._membership.crew, self._local)):
            crew.__exit__(kind, value, traceback)
