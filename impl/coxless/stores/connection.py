"""One connection to the store, used by one thread at a time, where every call has a deadline.

TCPStore's own timeouts assume a live server: if the server is stopped, `wait(1s)`, `add` and even `clone()` block until
it resumes. So a watchdog thread monitors every operation here. When a reply is overdue, it shuts the store's socket
down. The blocked call then raises, and the connection is broken. It stays so until `reconnect` makes a
new clone; no clone ever reconnects by itself. (A store without such a socket, such as EtcdStore, keeps its time limits
itself. The rest is the same.)
"""

import contextlib
import logging
import math
import random
import socket
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, Self

from torch import __version__ as torch_version
from torch.distributed import DistNetworkError, DistStoreError, Store

from coxless._internal.pytorch.error_texts import is_timeout
from coxless.errors import CorruptStoreError, CoxlessError, StoreUnreachableError, UnfitStoreError
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.values import corrupt
from coxless.stores.blocking_calls import Attempt
from coxless.stores.guards import guard_of
from coxless.stores.outage import Outage
from coxless.stores.torch_stores import (
    CLONE_TIMEOUT,
    CONNECT_TIMEOUT,
    address,
    close_store,
    fresh_clone,
    has_native_barrier,
    is_transient,
    kind_of,
    socket_of,
)
from coxless.stores.watchdog import watchdog

REPLY_LIMIT = 2.5
"""The seconds that a reply may take, including the time of a wait, before the connection is dropped. Dropping it costs
time, never safety."""
_PER_RANK = 0.01
"""How much longer (s) a reply may take for each rank beyond 64.

At the first rendezvous all ranks send requests at once, and are served in turn. If they dropped a store that is merely
busy, all would reconnect at once and overload it further. Without this, a thousand ranks often failed to meet at all.
For the same reason, ranks that gave up or were slow to connect spread their next attempts over half of that extra time.
"""
ATTEMPT_LIMIT = 30.0
"""The most seconds before an attempt to connect is abandoned for a new one, since its host may be gone. The first
attempt gets only the time of two replies, and each further one twice as much. Otherwise one lost message would stop the
heartbeats for a whole heartbeat timeout.
"""
_SLOW = 1.0
"""After this many seconds without an answer, an outage is logged."""
_PROBE = keys.PROBE.encode()
_random = random.SystemRandom()
"""Not Python's global generator: training code may have seeded that alike on all ranks."""


class Connection:
    """A clone of `store` for one thread, with the few operations that the protocol needs.

    They raise ConnectionBroken when it is not known whether the operation took effect. The connection then stays broken
    until `reconnect`. They raise CorruptStoreError for a value that is not text.
    """

    def __init__(
        self, store: Store, *, limit: timedelta = CONNECT_TIMEOUT, outage: Outage | None = None, world_size: int = 1
    ) -> None:
        """Open a new connection to the server of `store`.

        Args:
            store: The store to clone.
            limit: How long connecting may take.
            outage: Logs outages of the store. Connections that share it log each one once.
            world_size: How many ranks use the store. Above 64, replies may take longer, and reconnects are staggered.

        Raises:
            StoreUnreachableError: No server answered within `limit`.
        """
        self._spread = _PER_RANK * max(0, world_size - 64)
        self._not_before = -math.inf
        """On time.monotonic(): no attempt to connect begins earlier."""
        self.reply_limit = REPLY_LIMIT + self._spread
        self.broken = True
        """Whether every operation fails until `reconnect`."""
        self.deadline = math.inf
        """The time, on time.monotonic(), soon after which the watchdog aborts an operation in flight, although its
        reply may still be on its way."""
        self.flight = 0
        """For the watchdog: grows by one when an operation begins and when it ends, so it is odd while one is in
        flight."""
        self.store = store
        """The clone. Code that calls it directly, as `fast_path` does, must respect `broken` and maintain `flight`."""
        self.prefix = ""
        """The prefix of each key: that of the run (`run_identity.py`). Set by the owner of the connection."""
        self._owned = False
        self._guard = guard_of(store)
        self._refuses_writes: Callable[[], str] = str
        """Returns why the store refuses writes although it answers; "" if it accepts them."""
        self._socket: socket.socket | None = None
        self._attempt: Attempt[Store] | None = None
        self._attempt_limit, self._attempt_address = ATTEMPT_LIMIT, ""
        self._outage = Outage() if outage is None else outage
        watchdog.watch(self)
        try:
            self.reconnect(time.monotonic() + limit.total_seconds() + self._guard.slack())
        except BaseException:
            self.close()
            raise

    def _adopt(self, store: Store) -> None:
        # The next clone of the store inherits this timeout. Each `wait` passes its own.
        store.set_timeout(CLONE_TIMEOUT + timedelta(seconds=self._spread))
        self.store = store
        self._kind = kind_of(store)
        self._native_barrier = has_native_barrier(store)
        self.arrive: Callable[[str, int, timedelta], object] = (
            store.barrier if self._native_barrier else self._emulated_barrier
        )
        """What `barrier` calls: the store's own barrier where that is one operation."""
        self.compare_set_and_wake: Callable[[str, str, str, str], bytes] | None = getattr(
            store, "compare_set_and_wake", None
        )
        """The store's method of this name, or None: a compare-and-swap that on success also sets a second key, to wake
        its waiters. That saves etcd a commit."""
        self._refuses_writes = getattr(store, "refuses_writes", str)
        self._socket = socket_of(store)
        self._owned = True
        self.flight += self.flight % 2  # an exception from a signal handler may have left it odd
        self.broken = False

    def _call(self, operation: Callable[..., Any], *arguments: object) -> Any:
        if self.broken:
            raise ConnectionBroken
        self.flight += 1
        try:
            return operation(*arguments)
        except DistNetworkError as error:
            self.broken = True
            raise ConnectionBroken from error
        except RuntimeError, ValueError, CorruptStoreError:
            raise  # the store has answered: a wait has timed out, a key is not text, or a value is invalid
        except BaseException:
            # From a signal handler, such as Ctrl-C. Whether torch has read the reply by now is not known, so use a new
            # clone.
            self.broken = True
            raise
        finally:
            self.flight += 1

    def add(self, key: str, amount: int) -> int:
        """Atomically add `amount` to the counter at `key`, which is created if it is missing, and return the sum."""
        value: int = self._call(self.store.add, self.prefix + key, amount)
        return value

    def set(self, key: str, value: str) -> None:
        """Set the key, without confirmation: a broken connection shows only in the next operation that has a reply.

        That is so even on a store whose own `set` has a reply: the protocol and its formal model assume none.
        """
        with contextlib.suppress(ConnectionBroken):
            self._call(self.store.set, self.prefix + key, value)

    def append(self, key: str, value: str) -> None:
        """Append `value` to the key's value, without confirmation: a broken connection shows only in a later call."""
        with contextlib.suppress(ConnectionBroken):
            self._call(self.store.append, self.prefix + key, value)

    def compare_set(self, key: str, expected: str, desired: str) -> str:
        """Compare-and-swap: set the key to `desired` if it holds `expected`. An empty `expected` matches a missing key.

        Returns:
            `desired` if the key was set, else what it holds, or `expected` if it is missing.
        """
        return text_of(key, self._call(self.store.compare_set, self.prefix + key, expected, desired))

    def read(self, key: str) -> str | None:
        """Return the value, or None if the key is missing.

        It is a compare_set with a value that no key holds: one round trip that neither blocks nor creates the key.
        While the store refuses writes, it breaks the connection and raises ConnectionBroken, as in an outage: no
        heartbeat can be written then, so all ranks would look dead.
        """
        if self._refuses_writes():
            self.broken = True
        value = self._call(self.store.compare_set, self.prefix + key, keys.PROBE, keys.PROBE)
        return None if value == _PROBE else text_of(key, value)

    def barrier(self, key: str, size: int, patience: timedelta) -> bool:
        """Count this caller at `key`, and wait until `size` callers are counted. Signals are not handled meanwhile.

        Returns:
            Whether all came within the timeout `patience`. If not, this caller stays counted.
        """
        return self._in_time(self.arrive, self.prefix + key, size, patience)

    def _emulated_barrier(self, key: str, size: int, patience: timedelta) -> None:
        added, opened = key + keys.ADDED, key + keys.OPENED
        try:
            count = self.store.add(added, 1)
        except ValueError:  # from FileStore and HashStore; a TCPStore server hangs up
            raise corrupt(added, self.store.get(added), "a count") from None
        if count < size:
            self.store.wait([opened], patience)
        else:
            self.store.set(opened, "1")

    def wait(self, key: str, patience: timedelta) -> bool:
        """Wait at most `patience` for the key to exist, and return whether it does. No signal is handled meanwhile."""
        return self._in_time(self.store.wait, [self.prefix + key], patience)

    def _in_time(self, wait: Callable[..., object], *arguments: object) -> bool:
        try:
            self._call(wait, *arguments)
        except RuntimeError as error:
            return self.timed_out(error)
        return True

    def timed_out(self, error: RuntimeError) -> bool:
        """Re-raise `error` unless it is the timeout of a store's wait. For a timeout return False, as `wait` does."""
        if isinstance(error, CoxlessError):
            raise error
        # On a store whose timeouts are DistStoreErrors, a plain RuntimeError comes from a signal handler.
        if isinstance(error, DistStoreError) or (self._kind.plain_timeouts and is_timeout(str(error))):
            return False
        raise error

    @property
    def barrier_kind(self) -> str:
        """`keys.COMMAND` if `barrier` is one operation of the store; `keys.EMULATED` if it uses add, wait and set."""
        return keys.COMMAND if self._native_barrier else keys.EMULATED

    def agree_on_barrier(self) -> None:
        """Check that all ranks on this store use the same kind of barrier: the store's own, or an emulated one.

        The first caller records its kind in the store. The two kinds count in different keys. Mixing them would be
        safe, but neither count would ever be complete, and every iteration would wait for the barrier's timeout.

        Raises:
            UnfitStoreError: The other ranks use the other kind.
        """
        own = self.barrier_kind
        theirs = self.compare_set(keys.BARRIER_KIND, "", own)
        if theirs not in (keys.COMMAND, keys.EMULATED):
            raise corrupt(keys.BARRIER_KIND, theirs, f"{keys.COMMAND!r} or {keys.EMULATED!r}")
        if theirs != own:
            theirs_is, own_is = ("without", "by") if own == keys.COMMAND else ("by", "without")
            raise UnfitStoreError(
                f"the other ranks on the store at {address(self.store)} meet {theirs_is} TCPStore's barrier command, "
                f"this one (torch {torch_version}) {own_is} it: use one version of torch, and the same kind of store, "
                "for all ranks"
            )

    def delete(self, key: str) -> None:
        """Delete the key, if it is there."""
        for part in self.parts_of(key):
            self._call(self.store.delete_key, self.prefix + part)

    def parts_of(self, key: str) -> tuple[str, ...]:
        """Return the store keys that represent `key`: two for the counter of an emulated barrier, else `key` alone."""
        emulated = not self._native_barrier and key.endswith(":count")
        return (key + keys.ADDED, key + keys.OPENED) if emulated else (key,)

    def read_surely(self, key: str) -> str | None:
        """Return the key's value, or None only if the key is really missing.

        `read` also returns None for a key that holds its sentinel `keys.PROBE`. Ruling that out costs a round trip.
        """
        value = self.read(key)
        if value is None and self._call(self.store.check, [self.prefix + key]):
            return self.read(key) or keys.PROBE  # either it was created between the two, or it holds that value
        return value

    def peek(self, key: str) -> str | None:
        """Return the key's value, or None if it is missing, without waking clients that wait in a barrier at the key.

        Any compare_set on the key, also that of `read`, would let them pass.
        """
        if not self._call(self.store.check, [self.prefix + key]):
            return None
        try:
            text = text_of(key, self._call(self.store.get, self.prefix + key))
        except RuntimeError as error:  # it was deleted between the two
            self.timed_out(error)
            return None
        # `get` first waits and then reads. If the key is deleted between those two, TCPStore returns an empty value.
        return text if text or self._call(self.store.check, [self.prefix + key]) else None

    def claim(self, expected: str, run: str) -> str:
        """Compare-and-swap the id of the run that owns the store from `expected` ("": no owner) to `run`.

        Returns the owner's id afterwards, or `expected` if the store has no owner although one was expected.
        """
        return text_of(keys.RUN, self._call(self.store.compare_set, keys.RUN, expected, run))

    @contextlib.contextmanager
    def within(self, prefix: str) -> Iterator[None]:
        """Prefix all keys with `prefix`, such as that of another run, in place of the usual one during the block."""
        before, self.prefix = self.prefix, prefix
        try:
            yield
        finally:
            self.prefix = before

    def ping(self) -> None:
        """Make one round trip. It proves that the store answers, and that everything sent before has arrived."""
        self._call(self.store.check, [keys.REGISTER])

    def list_keys(self) -> list[str]:
        """Return the keys under this connection's prefix, without the prefix; [] if the store cannot list its keys."""
        try:
            listed: list[str] = self._call(self._kind.list_keys, self.store)
        except NotImplementedError, UnicodeDecodeError:
            return []  # a store without `list_keys`, or a foreign key that is not text
        return [key[len(self.prefix) :] for key in listed if key.startswith(self.prefix)]

    @property
    def is_stale(self) -> bool:
        """Whether the store has moved to another server since this connection was made. The watchdog then breaks it."""
        return self._guard.is_stale(self.store)

    def shut_down(self, silent: float = 0.0) -> None:
        """Break the connection, which unblocks the call in flight. The watchdog calls this from its own thread.

        Args:
            silent: For how many seconds an overdue call has had no reply; 0 breaks the connection in any case. Nothing
                happens if a server that is known to be slow is allowed more than that (`Guard.slack`).
        """
        if 0.0 < silent < self._guard.slack():
            return
        if silent > _SLOW:
            self._hold_off()
            self._outage.noticed(address(self.store), time.monotonic() - silent, f"no answer for {silent:.1f} s")
        self.broken = True
        own_socket = self._socket  # read it once: the owner of the connection may close it now, and make another
        if own_socket is not None:
            with contextlib.suppress(OSError):
                own_socket.shutdown(socket.SHUT_RDWR)

    def reconnect(self, deadline: float) -> None:
        """Connect to the store anew, and retry until that works. The connection is then no longer broken.

        Args:
            deadline: When to give up, on time.monotonic().

        Raises:
            StoreUnreachableError: No server answered by then. A pending attempt goes on in the background, and the next
                call waits for it.
        """
        self._close_socket()
        reason = self._refuses_writes() or "it accepts connections but does not answer"
        while True:
            if self._attempt_address != (present := self._guard.address()):  # the old server may never answer
                self._attempt_address = present
                self._abandon_attempt()
            if self._attempt is None and not self._has_held_off(deadline):
                raise StoreUnreachableError(
                    f"the store at {address(self.store)} did not answer in time, and is not asked again at once"
                )
            attempt = self._attempt
            if attempt is None or time.monotonic() - attempt.began > self._attempt_limit + self._guard.slack():
                self._attempt_limit = min(ATTEMPT_LIMIT, 2 * (self._attempt_limit if attempt else self.reply_limit))
                self._abandon_attempt()
                self._attempt = attempt = Attempt(partial(fresh_clone, self.store))
            if attempt.ended(min(0.1, max(0.0, deadline - time.monotonic()))):
                self._attempt = None
                try:
                    fresh = attempt.result()
                    self._close_store()
                    self._adopt(fresh)
                    self._outage.over(address(fresh))
                    return
                except (RuntimeError, OSError) as error:  # DistNetworkError and the like
                    if not is_transient(error):
                        raise
                    reason = str(error).partition("\n")[0]
                    # A quick failure is a refusal: the store is down, not busy. Then find it as soon as somebody
                    # restarts it.
                    if time.monotonic() - attempt.began > _SLOW:
                        self._hold_off()
            now = time.monotonic()
            # The first connection reports nothing: its caller gets the error. An attempt that has ended by now was
            # refused.
            if self._owned and (self._attempt is None or now - attempt.began > _SLOW):
                self._outage.noticed(present or address(self.store), attempt.began, reason)
            if now >= deadline:
                raise StoreUnreachableError(
                    f"the store at {present or address(self.store)} cannot be reached: {reason}"
                )
            if self._attempt is None:
                time.sleep(min(0.05, max(0.0, deadline - time.monotonic())))

    def mend(self, patience: float) -> Self:
        """Reconnect if the connection is broken, and return self.

        Raises StoreUnreachableError if no server answers within `patience` seconds.
        """
        if self.broken:
            self.reconnect(time.monotonic() + patience)
        return self

    def store_moved(self, where: str) -> None:
        """Stop logging outages, since the store has moved to the address `where`. An ongoing outage is logged as over.

        It does not reconnect.
        """
        self._outage.moved(where)

    def _hold_off(self) -> None:
        self._not_before = time.monotonic() + _random.uniform(0.0, self._spread / 2)

    def _has_held_off(self, deadline: float) -> bool:
        """Sleep out the random backoff before the next attempt to connect, and return whether it is over.

        The sleep ends at `deadline`, on time.monotonic(), at the latest.
        """
        time.sleep(max(0.0, min(self._not_before, deadline) - time.monotonic()))
        return self._not_before <= deadline

    def close(self) -> None:
        """Close the connection. Calling it twice is harmless."""
        watchdog.forget(self)
        self.broken = True
        self._close_socket()
        self._close_store()
        self._abandon_attempt()

    def _abandon_attempt(self) -> None:
        """Give up the pending attempt to connect, and have the store that it may still return closed.

        An EtcdStore that stayed open would keep the run's keys from expiring.
        """
        attempt, self._attempt = self._attempt, None
        if attempt is not None:
            attempt.abandon(close_store)

    def _close_store(self) -> None:
        if self._owned:
            close_store(self.store)

    def _close_socket(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


class LazyConnection:
    """A `Connection` that is opened at its first use, and reconnected before a later one if it is broken."""

    def __init__(self, make: Callable[[], Connection], patience: float) -> None:
        """Open nothing yet. `make` opens the connection, and each reconnect may take `patience` seconds."""
        self._make, self._patience = make, patience
        self._connection: Connection | None = None

    def get(self) -> Connection:
        """Return the connection, after opening it at the first use, or reconnecting it if it is known to be broken.

        Raises what `make` or `Connection.reconnect` does, and may then be retried.
        """
        self._connection = self._connection or self._make()
        return self._connection.mend(self._patience)

    def close(self) -> None:
        """Close the connection, if there is one."""
        if self._connection is not None:
            self._connection.close()


def quiet_connection(store: Store, prefix: str = "") -> Connection:
    """Open a connection to `store` that puts `prefix` before each key, and logs outages only at DEBUG.

    The crew's own connections report the outages.
    """
    connection = Connection(store, outage=Outage(logging.DEBUG))
    connection.prefix = prefix
    return connection


def text_of(key: str, value: bytes) -> str:
    """Decode a value. Raises CorruptStoreError, which names the key, if it is not ASCII."""
    try:
        return value.decode("ascii")
    except UnicodeDecodeError:
        raise corrupt(key, value, "text in ASCII") from None
