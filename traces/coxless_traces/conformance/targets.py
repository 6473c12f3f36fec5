"""The stores that a trace can be replayed on (*targets*): a dict, torch's HashStore, a TCPStore server, and etcd.

A *line* is the store connection of one process. It performs every operation at once, and waits only for a key that
exists, because the trace, not a clock, decides when a wait times out.
"""

import contextlib
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Protocol
from unittest import mock

from coxless.errors import CoxlessError
from coxless.protocol import Operation
from coxless.protocol.keys import OPENED, without_ending
from coxless.protocol.operations import Add, Append, Barrier, CompareSet, Delete, Read, ReadHeartbeat, Set, Wait
from coxless.stores.address import redacted
from coxless.stores.server import start_server

if TYPE_CHECKING:  # torch takes seconds to import, and the commands need only the names of the targets at first
    from torch.distributed import Store

    from coxless.stores.connection import Connection

Perform = Callable[[Operation], object]

PATIENCE = timedelta(minutes=1)
"""How long a replay waits for a reply of the store.

It is long because a replay must give the same result on a machine so busy that its store gets no processor time for
seconds.
"""


class Line(Protocol):
    def perform(self, operation: Operation) -> object:
        """Perform the operation on the store, and return its reply; for `ReadHeartbeat`, the heartbeat's text."""
        ...

    def close(self) -> None: ...


class Target(Protocol):
    name: str

    def open(self) -> Line:
        """Open a new connection to the store."""
        ...

    def contents(self) -> dict[str, str]:
        """Return all keys of the store with their values."""
        ...

    def clear(self) -> None:
        """Delete everything, as if the server had been restarted."""
        ...


class Memory:
    """An in-memory store for replays: a dict with TCPStore's semantics, and the fast reference for real stores."""

    name = "memory"

    def __init__(self) -> None:
        self.data: dict[str, str] = {}

    def open(self) -> Memory:
        return self

    def close(self) -> None:
        pass

    def contents(self) -> dict[str, str]:
        return dict(self.data)

    def clear(self) -> None:
        self.data.clear()

    def perform(self, operation: Operation) -> object:
        data = self.data
        match operation:
            case CompareSet(_, key, expected, desired):
                if data.get(key, "") == expected and (key in data or expected == ""):
                    data[key] = desired
                return data.get(key, expected)
            case Read(_, key):
                return data.get(key)
            case Add(_, key, amount):
                data[key] = str(int(data.get(key, "0")) + amount)
                return int(data[key])
            case Set(_, key, value):
                data[key] = value
            case Append(_, key, value):
                data[key] = data.get(key, "") + value
            case Barrier(_, key, size):
                data[key] = str(int(data.get(key, "0")) + 1)
                return int(data[key]) >= size
            case Wait(_, key):
                return key in data
            case Delete(_, key):
                data.pop(key, None)
            case ReadHeartbeat(_, member):
                return data.get(f"heartbeat_{member}")
        return None


class Wire:
    """A replay's connection to a real store, which performs each operation through the library's own store client.

    `set` and `append` have no reply, so each is followed by a read that waits until the server has applied it.
    Otherwise the replay, which inspects the store over another connection, could miss the write.
    """

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def perform(self, operation: Operation) -> object:
        connection = self.connection
        match operation:
            case CompareSet(_, key, expected, desired):
                return connection.compare_set(key, expected, desired)
            case Read(_, key):
                return connection.read(key)
            case Add(_, key, amount):
                return connection.add(key, amount)
            case Set(_, key, value):
                connection.set(key, value)
                connection.read(key)
            case Append(_, key, value):
                connection.append(key, value)
                connection.read(key)
            case Barrier(_, key, size):
                # The server counts the rank at once. Whether the rank then waits is decided by the trace, not by a
                # clock. On a busy machine the reply may take longer than this timeout: then the count gives the reply.
                through = connection.barrier(key, size, timedelta(milliseconds=1))
                return through or int(connection.read(key) or "0") >= size
            case Wait(_, key):
                if connection.wait(key, timedelta(seconds=1)):
                    return True
                return connection.read(key) is not None and connection.wait(key, PATIENCE)  # the machine may be busy
            case Delete(_, key):
                connection.delete(key)
            case ReadHeartbeat(_, member):
                return connection.read(f"heartbeat_{member}")
        return None

    def close(self) -> None:
        self.connection.close()


class Torch:
    """Adapts a `torch.distributed.Store` for replays, which open connections to it, read all its keys, and clear it.

    `store` is the client that reads the keys. With an `address`, ranks in other OS processes can connect too.
    """

    def __init__(self, name: str, store: object, address: str | None = None) -> None:
        from torch.distributed import FileStore, Store

        from coxless.stores.torch_stores import base_of

        assert isinstance(store, Store)
        self.name = name
        self.store = store
        self.address = address
        self._lists_too_much = isinstance(base_of(store), FileStore)

    def open(self) -> Wire:
        from coxless.stores.connection import Connection

        connection = Connection(self.store, limit=PATIENCE)
        connection.store.set_timeout(PATIENCE)
        connection.reply_limit = PATIENCE.total_seconds()
        return Wire(connection)

    def names(self) -> list[str]:
        """Return the store's keys, without the internal counters that a FileStore also lists."""
        return [name for name in self.store.list_keys() if not self._lists_too_much or self.store.check([name])]

    def contents(self) -> dict[str, str]:
        # On a store without a barrier command, the emulation of the barrier has keys of its own.
        names = [name for name in self.names() if not name.endswith(OPENED)]
        values = self.store.multi_get(names) if names else []
        return {without_ending(name): value.decode() for name, value in zip(names, values, strict=True)}

    def clear(self) -> None:
        for name in self.names():
            self.store.delete_key(name)


NAMES = ("tcp", "etcd", "hash", "memory")


@contextlib.contextmanager
def target(name: str, address: str | None = None) -> Iterator[Target]:
    """Open a store of the kind `name` to replay traces on, for the duration of a `with` block.

    Args:
        name: "memory", "hash", "tcp" or "etcd". The last two start a server, unless there is an address.
        address: The address of a running TCPStore or etcd, which must be empty.

    Raises:
        ValueError: There is no target of this name, or the store at `address` is not empty.
        CoxlessError: etcd is not installed, or `connect` failed.
    """
    if name == "memory":
        yield Memory()
    elif name == "hash":
        from torch.distributed import HashStore

        yield Torch(name, HashStore())
    elif name in ("tcp", "etcd"):
        from coxless.stores.connect import connect
        from coxless.stores.torch_stores import close_store

        with contextlib.ExitStack() as stack:
            if address is None:
                address = stack.enter_context(_tcp() if name == "tcp" else _etcd())
            store = connect(address)
            stack.callback(close_store, store)
            if name == "etcd":
                stack.enter_context(_patience_with_etcd())
            if store.list_keys():
                raise ValueError(f"the store at {redacted(address)} holds keys already: a replay needs an empty store")
            yield Torch(name, store, address)
    else:
        raise ValueError(f"there is no target {name!r}; there are {', '.join(NAMES)}")


def checked_store(given: Store | Callable[[], Store]) -> Store | Callable[[], Store]:
    """Return `given` if it is a torch store or a callable, and otherwise raise TypeError."""
    from torch.distributed import Store

    if not isinstance(given, Store) and not callable(given):
        raise TypeError(
            f"a store is one of {', '.join(NAMES)}, a torch.distributed.Store, or a function that returns one, "
            f"not {given!r:.60}"
        )
    return given


@contextlib.contextmanager
def own_target(given: Store | Callable[[], Store]) -> Iterator[Target]:
    """Yield a user's store, or one from a factory, wrapped for use in replays, and empty it after the `with` block.

    A store from a factory is also closed at the end.

    Raises:
        TypeError: The factory returns no store.
        ValueError: The store is not empty.
        CoxlessError: A crew cannot run on it, or it cannot list its keys.
    """
    from torch.distributed import HashStore, Store, TCPStore

    from coxless.stores.connect import refuse_unfit
    from coxless.stores.torch_stores import address, base_of, close_store

    with contextlib.ExitStack() as stack:
        store = given if isinstance(given, Store) else given()
        if not isinstance(store, Store):
            raise TypeError(f"the factory has to return a torch.distributed.Store, not {store!r:.60}")
        if store is not given:
            stack.callback(close_store, store)
        refuse_unfit(store)
        base = base_of(store)
        # The name is that of the target on which `coxless replay` is to repeat a failure.
        name = "hash" if isinstance(base, HashStore) else "etcd" if address(base).startswith("etcd") else "tcp"
        if name == "etcd":
            stack.enter_context(_patience_with_etcd())
        opened = Torch(name, store, address(store) if isinstance(store, TCPStore) else None)
        if held := opened.names():
            raise ValueError(
                f"the {type(store).__name__} holds keys already, such as {held[0][:60]!r}, and a replay deletes all: "
                "give an empty store, or a PrefixStore over this one"
            )
        try:
            yield opened
        finally:
            with contextlib.suppress(RuntimeError):  # the store is gone, which the replay has reported
                opened.clear()


@contextlib.contextmanager
def _tcp() -> Iterator[str]:
    with start_server() as server:
        yield server.address


@contextlib.contextmanager
def _etcd() -> Iterator[str]:
    try:
        from coxless_traces.testkit.local_etcd import LocalEtcd
    except ModuleNotFoundError as error:
        raise CoxlessError(
            f"the target 'etcd' needs the extra 'etcd' ({error.name} is missing): pip install 'coxless[etcd]'"
        ) from None
    with LocalEtcd() as cluster:
        yield cluster.address("replay")


def _patience_with_etcd() -> contextlib.AbstractContextManager[object]:
    """Return a `mock.patch` that gives each etcd call at least a minute, so that a busy host fails no replay."""
    from coxless.stores.etcd import cluster

    return mock.patch.object(cluster, "GRACE", PATIENCE.total_seconds())
