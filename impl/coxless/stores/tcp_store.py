"""The `StoreKind` of torch's TCPStore: connects in bounded time, and refuses servers that the protocol cannot use."""

import contextlib
import os
import re
import socket
import struct
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from weakref import WeakKeyDictionary

from torch import __version__ as torch_version
from torch.distributed import DistNetworkError, Store, TCPStore

from coxless._internal import tcp
from coxless._internal.pytorch.error_texts import is_no_store, is_silent_server
from coxless.errors import CoxlessError, StoreUnreachableError, UnfitStoreError
from coxless.protocol import keys
from coxless.stores.address import TcpAddress, host_and_port, not_an_address
from coxless.stores.blocking_calls import Attempt
from coxless.stores.guards import NO_GUARD, Guard, guard_of, guarded
from coxless.stores.kinds import StoreKind, address_forms
from coxless.stores.resolver import needs_dns, without_dns
from coxless.stores.torch_stores import CLONE_TIMEOUT, base_of, fresh_clone

VANISHED_LIMIT = timedelta(seconds=0.3)
"""How long a read-only client waits for a key that was deleted between two requests."""
GIL_HELD_LIMIT = timedelta(seconds=1)
"""How long a call that holds the GIL may take."""
REFUSALS = 6
"""A server that hangs up on a command this many times in a row is taken not to support it."""
_TORCH_RETRIES = timedelta(seconds=2)
"""How long TCPStore's constructor retries by itself. Its pauses grow, and the exit has to wait until it returns."""
_FIRST_PAUSE, _LONGEST_PAUSE = 0.02, 0.5
_NO_LIBUV = (
    "was started with use_libuv=False, where compare_set wakes no waiter; "
    "start it with use_libuv=True, or with 'coxless serve'"
)
_NO_BARRIER = (
    "was started by an older torch, which has no barrier command; "
    f"start it with the one that the ranks have ({torch_version})"
)
_IDLE, _DEAD_AFTER = 10, 900.0
"""Seconds before an idle client sends a keep-alive probe, and before it gives up: as late as Linux does with data."""
_names: WeakKeyDictionary[Store, str] = WeakKeyDictionary()
"""The original host name of each TCPStore client that was connected by IP address."""


class NoAnswerError(StoreUnreachableError):
    """A server has accepted the connection, but has not answered in time."""


class TcpStoreKind(StoreKind):
    """The kind of torch's TCPStore, whose server must be the one with libuv."""

    address_form = "host:port (such as 127.0.0.1:29400)"
    native_barrier = True

    def owns(self, store_class: type) -> bool:
        """Whether the class is TCPStore or a subclass."""
        return issubclass(store_class, TCPStore)

    def parse(self, address: str) -> TcpAddress:
        """Parse host:port, [v6]:port or tcp://host:port. Raises ValueError."""
        found = host_and_port(address.removeprefix("tcp://"))
        if found is None or "@" in address:  # the server has no logins
            raise not_an_address(address, f"it has the form {address_forms()}")
        return found

    def connect(self, address: str, timeout: timedelta) -> TCPStore:
        """Connect to a server, and wait for one that is not up yet. Raises StoreUnreachableError, UnfitStoreError."""
        return connect_guarded(address, timeout, NO_GUARD, only_reads=False)

    def connect_to_read(self, address: str, timeout: timedelta) -> TCPStore:
        """Connect to a server of any version, without the feature checks of `connect`, one of which writes a key.

        `timeout` is for connecting. The client waits only `VANISHED_LIMIT` for a missing key.
        """
        client = connect_guarded(address, timeout, NO_GUARD, only_reads=True)
        client.set_timeout(VANISHED_LIMIT)
        return client

    def clone(self, store: Store) -> Store:
        """Return a new client of the store's server, or of the one that `Guard.address` names after a move."""
        origin = base_of(store)
        # A clone for a server that is not there retries for its whole timeout, prints stack traces, and aborts the
        # process if that ends meanwhile. A plain socket says the same at once.
        where = self.parse(present) if (present := guard_of(store).address()) else _where(origin)
        with socket.create_connection((where.host, where.port), timeout=CLONE_TIMEOUT.total_seconds()) as probe:
            address = probe.getpeername()[0]
        if where != _where(origin) or (store is origin and needs_dns(where.host)):
            return _client(where, address, origin.timeout)
        with contextlib.nullcontext() if needs_dns(origin.host) else without_dns():
            return _kept_alive(store.clone())

    def refuse_unfit(self, store: TCPStore, timeout: timedelta) -> None:
        """Raise UnfitStoreError if the server lacks libuv, or a queue or barrier command that this client's torch has.

        The check uses a connection of its own. Raises StoreUnreachableError if no store answers within `timeout`.
        """
        if not store.libuvBackend:
            raise UnfitStoreError(f"the TCPStore at {store.host}:{store.port} {_NO_LIBUV}")
        deadline = time.monotonic() + timeout.total_seconds()
        _within(deadline, timeout, lambda: _refuse_unfit_server(fresh_clone(store)), self.address_of(store))

    def address_of(self, store: TCPStore) -> str:
        """Return host:port, with an IPv6 host in brackets."""
        return str(_where(store))

    def list_keys(self, store: Store) -> list[str]:
        """Return all keys. Raises DistNetworkError if the server falls silent for `GIL_HELD_LIMIT` while it lists them.

        torch holds the GIL until the list has come, so no thread could end a hang. A `check` call therefore goes first,
        to test that the server answers. It releases the GIL and has no such limit, so the watchdog has to end it.
        """
        store.check([keys.REGISTER])
        with reply_within(base_of(store)):
            return super().list_keys(store)

    def runs_server(self, store: TCPStore) -> bool:
        """Whether this store was created with is_master=True. Only its `repr` reveals that."""
        return re.search(r"server=TCPServer\(", repr(store)) is not None

    def socket_of(self, store: TCPStore) -> socket.socket | None:
        """Return a duplicate of the client's socket, or None. Only the store's `repr` has its descriptor."""
        match = re.search(r"client=.*?\bfd=(\d+)", repr(store))
        return None if match is None else tcp.wrap(os.dup(int(match.group(1))))


def connect_guarded(address: str, timeout: timedelta, guard: Guard, *, only_reads: bool) -> TCPStore:
    """Connect to the TCPStore server at `address`, and return a client with `guard` (connection hooks) attached.

    `guard` verifies the server first, and may extend the timeout. Raises StoreUnreachableError if no server answers in
    time, and UnfitStoreError if it lacks libuv, queues or the barrier. `only_reads` skips the test for those, which
    writes a key.
    """
    where = TcpStoreKind().parse(address)
    deadline = time.monotonic() + timeout.total_seconds()
    # TCPStore applies its own time limit to each phase of connecting (3 s took 7.9 s), and not at all if the server is
    # stopped. So a plain socket finds out first whether anything listens, and the client is made under a deadline.
    ip = _wait_for_listener(where, deadline, timeout)
    slack, for_listener = guard.slack(), timeout
    deadline, timeout = deadline + slack, timeout + timedelta(seconds=slack)
    limit = max(timedelta(seconds=1), timeout)  # of later calls of this client

    def connect() -> TCPStore:
        client = _client(where, ip, min(limit, _TORCH_RETRIES))
        client.set_timeout(limit)
        guarded(client, guard)
        return client if only_reads else _refuse_unfit_server(client)

    def listens() -> None:
        """Wait until the server listens, and update its IP address. Raises StoreUnreachableError.

        The guard's extra time does not apply: it is for a slow server, and a store whose server ended may have moved.
        """
        nonlocal ip
        ip = _wait_for_listener(where, min(deadline, time.monotonic() + for_listener.total_seconds()), for_listener)

    return _within(deadline, timeout, connect, str(where), before_another=listens)


@contextlib.contextmanager
def reply_within(client: TCPStore, limit: timedelta = GIL_HELD_LIMIT) -> Iterator[None]:
    """Set a receive timeout of `limit` on the client's socket during the block, so that the kernel ends a hung call.

    The call then raises DistNetworkError ("Socket Timeout"), and the client cannot be used any more.

    This is for `list_keys` and `queue_len`, in which torch (2.13, 2.14) keeps the interpreter lock. While one of them
    waits, no other thread of the process runs, not even the watchdog or a signal handler
    (`tests/impl/stores/test_tcpstore_facts.py`).
    """
    own_socket = TcpStoreKind().socket_of(client)
    if own_socket is None:
        yield
        return
    seconds, rest = divmod(limit, timedelta(seconds=1))
    with own_socket:
        own_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", seconds, rest.microseconds))
        try:
            yield
        finally:
            with contextlib.suppress(OSError):  # the watchdog has shut it down meanwhile
                own_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("@ll", 0, 0))


def _where(client: TCPStore) -> TcpAddress:
    return TcpAddress(_names.get(client, client.host), client.port)


def _client(where: TcpAddress, address: str, timeout: timedelta) -> TCPStore:
    """Return a new TCPStore client of `where`, made with DNS disabled: torch's lookups would count against `timeout`.

    `address` is the host's IP address. It replaces a host name that needs DNS.
    """
    host = address if needs_dns(where.host) else where.host
    with without_dns():
        client = TCPStore(host, where.port, is_master=False, wait_for_workers=False, timeout=timeout, use_libuv=True)
    if host != where.host:
        _names[client] = where.host
    return _kept_alive(client)


def _kept_alive[T](client: T) -> T:
    """Turn on TCP keep-alive for `client`, so that a NAT does not drop it during a long step. Returns `client`."""
    with contextlib.suppress(OSError):  # it is cut already, which its first use shows
        if (own_socket := TcpStoreKind().socket_of(base_of(client))) is not None:
            with own_socket:
                tcp.keep_alive(own_socket, _IDLE, timeout=_DEAD_AFTER)
    return client


def _wait_for_listener(where: TcpAddress, deadline: float, timeout: timedelta) -> str:
    """Wait until `where` accepts a TCP connection, and return its IP address.

    Raises StoreUnreachableError at `deadline`, on time.monotonic(). `timeout` is only quoted in its message.
    """
    pause = _FIRST_PAUSE
    while True:
        try:
            limit = max(0.1, deadline - time.monotonic())
            with socket.create_connection((where.host, where.port), timeout=limit) as probe:
                # A client that connects to a closed port of its own machine can be given that very port, and so reach
                # itself.
                if probe.getsockname() != probe.getpeername():
                    return str(probe.getpeername()[0])
                reason = "connection refused"
        except socket.gaierror as error:
            reason = f"the host name is not known ({error.strerror})"
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
        if time.monotonic() + pause >= deadline:
            raise StoreUnreachableError(
                f"no store at {where} within {timeout.total_seconds():g} s: {reason}. "
                "Is it running ('coxless serve'), and is the address right? Without --host, it listens only on "
                "127.0.0.1."
            )
        time.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)


def _refuse_unfit_server(client: TCPStore) -> TCPStore:
    """Raise UnfitStoreError if the server lacks libuv, queues or the barrier. Return `client`, or a clone if it broke.

    `TCPStore.libuvBackend` is only the client's own setting, and a server cannot be asked for its version. But a server
    hangs up on a command that it does not know, which breaks the client. Only the server with libuv knows queues, and
    only a newer one knows the barrier. The network may cut a connection, too, so each of the two commands is retried
    until `REFUSALS` hang-ups, with pauses that outlast a burst of cuts. Timeouts do not count. A command that the
    client's torch lacks is not tested.
    """
    for command, question, problem in (
        ("queue_len", _count_nothing, _NO_LIBUV),
        ("barrier", _meet_alone, _NO_BARRIER),
    ):
        refusals = 0
        while hasattr(client, command):
            try:
                question(client)
                break
            except RuntimeError as error:
                # This raises if the server has died. If it lives, the command was what failed.
                client = fresh_clone(client)
                refusals += not is_silent_server(str(error))  # a hang says nothing about what the server knows
            if refusals == REFUSALS:
                raise UnfitStoreError(
                    f"the TCPStore at {client.host}:{client.port} {problem}. Or else something between here and there "
                    f"cuts connections: {refusals} in a row ended at the command {command!r}"
                )
            time.sleep(_FIRST_PAUSE * 2**refusals / 2)
    return client


def _count_nothing(client: TCPStore) -> None:
    with reply_within(client):
        client.queue_len("coxless")


def _meet_alone(client: TCPStore) -> None:
    key = f"coxless:{os.urandom(8).hex()}"
    client.barrier(key, 1)
    client.delete_key(key)


def _within[T](
    deadline: float,
    timeout: timedelta,
    action: Callable[[], T],
    address: str,
    before_another: Callable[[], object] = lambda: None,
) -> T:
    """Call `action`, which connects to a store, on another thread, and return its result.

    If its connection is cut, `before_another` is called and the action is retried. Raises StoreUnreachableError at
    `deadline`, on time.monotonic(), or if something other than a store answers. `timeout` (the whole time allowed) and
    the store's `address` are only for the messages.
    """
    pause, reason = _FIRST_PAUSE, ""
    while (attempt := Attempt(action, _TORCH_RETRIES.total_seconds())).ended(deadline - time.monotonic()):
        try:
            return attempt.result()
        except CoxlessError:
            raise
        except (RuntimeError, OSError) as error:  # DistNetworkError and the like
            reason = str(error).partition("\n")[0]
            cut = isinstance(error, DistNetworkError | OSError) and not is_no_store(reason)
            if not cut or time.monotonic() + pause >= deadline:
                raise StoreUnreachableError(f"the store at {address} does not answer as one: {reason}") from error
        time.sleep(pause)
        pause = min(2 * pause, _LONGEST_PAUSE)
        before_another()
    raise NoAnswerError(
        f"something listens at {address} but does not answer as a store within {timeout.total_seconds():g} s: "
        f"is it hung, or another kind of server?{reason and f' An earlier connection ended with: {reason}'}"
    )
