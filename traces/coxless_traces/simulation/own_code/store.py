"""The store that the user's code gets: a client of the simulated TCPStore server, whose every call is one step.

`tests/traces/simulation/own_code/test_store.py` compares it with the real one.
"""

import contextlib
import math
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NoReturn
from unittest.mock import patch
from weakref import WeakKeyDictionary

from torch.distributed import DistNetworkError, DistStoreError, PrefixStore, Store, TCPStore

from coxless.stores.kinds import StoreKind, register
from coxless_model.runs.code_trace import AT_ONCE
from coxless_traces.simulation.machine.scheduler import Task
from coxless_traces.simulation.machine.threads import Lock
from coxless_traces.simulation.own_code.arguments import as_bytes, as_integer, as_key, as_list, as_timeout
from coxless_traces.simulation.own_code.run import Run

DEFAULT_TIMEOUT = timedelta(seconds=300)
LONGEST_KEY, LARGEST_VALUE, MOST_KEYS = 8191, 8 << 20, 128 << 10
"""Beyond these limits (bytes, bytes, keys in a call), the server closes the connection."""
_ONLY_WAIT, _NO_REPLY = ("wait", "barrier"), ("set", "append", "multi_set")
_STORE_ENDED = "the store has ended with the process of rank 0"


@dataclass(eq=False)
class Connection:
    """One client connection to the simulated server. As in torch, a blocking call locks out all other threads."""

    run: Run
    lock: Lock
    timeout: timedelta = DEFAULT_TIMEOUT
    answer: Any = None
    waiting: tuple[Task, str, str, Sequence[Any]] | None = None
    closed: str = ""
    """Why the server has closed it."""
    failed: bool = False
    """Whether a call has met the closed connection. Until then, a write is lost without an error."""

    def ask(self, command: str, *arguments: Any) -> Any:
        self.answer = self.run.server.links[self] = None  # type: ignore[index]
        if not self.closed:
            self.run.server.receive(self, command, arguments)  # type: ignore[arg-type]
        return self.answer

    def perform(self, method: str, arguments: Sequence[Any]) -> Any:
        """Carry out a method of the store with the server's commands, without waiting for its keys."""
        match method:
            case "multi_get":
                return [self.ask("get", key) for key in arguments[0]]
            case "multi_set":
                for key, value in zip(*arguments, strict=True):
                    self.ask("set", key, value)
                return None
            case "num_keys":
                return len(self.ask("list_keys"))
            case "list_keys":
                return sorted(self.ask("list_keys"))
        return self.ask(method.removesuffix("_key"), *arguments)

    def reply(self, value: object) -> None:
        self.answer = value
        if self.waiting is not None:
            self.run.woken.append(self.waiting)
            self.waiting = None

    def close(self) -> None:
        reason = "the store closes a connection that adds to a text" if self.run.server.up else _STORE_ENDED
        self.closed = self.closed or reason
        if self.waiting is not None:
            self.run.computer.wake(self.waiting[0])


class Client(Store):  # type: ignore[misc]  # torch's types are not followed
    """A simulated `TCPStore` client. With `prefixes`, from the inside out, it acts as `PrefixStore`s over one."""

    host, port, libuvBackend = "localhost", 29400, True

    def __init__(self, run: Run, connection: Connection | None = None, prefixes: Sequence[str] = ()) -> None:
        super().__init__()
        self._run, self._prefixes, self._prefix = run, prefixes, "".join(f"{each}/" for each in prefixes)
        self._connection = connection or Connection(run, Lock(run.computer))
        self._serves = connection is None and run.runs_the_store()

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return TCPStore  # for isinstance: a subclass would have to connect

    @property
    def timeout(self) -> timedelta:
        return self._connection.timeout

    def set_timeout(self, timeout: timedelta, /) -> None:
        self._connection.timeout = as_timeout(timeout)

    def clone(self) -> Any:
        if not self._run.server.up:
            raise DistNetworkError(f"The client socket has failed to connect: {_STORE_ENDED}")
        store = Client(self._run, Connection(self._run, Lock(self._run.computer), self.timeout))
        for each in self._prefixes:
            store = PrefixStore(each.encode(errors="surrogateescape"), store)
        return store

    def has_extended_api(self) -> bool:
        return True

    def set(self, key: str, value: str | bytes, /) -> None:
        self._call("set", self._key(key), as_bytes(value))

    def append(self, key: str, value: str | bytes, /) -> None:
        self._call("append", self._key(key), as_bytes(value))

    def add(self, key: str, amount: int, /) -> Any:
        return self._call("add", self._key(key), as_integer(amount))

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes, /) -> Any:
        return self._call("compare_set", self._key(key), as_bytes(expected), as_bytes(desired))

    def multi_set(self, keys: list[str], values: list[str | bytes], /) -> None:
        names, contents = as_list(keys, self._key), as_list(values, as_bytes)
        if len(names) != len(contents):
            raise DistStoreError("multiSet keys and values vectors must be of same size")
        fitting = next((n for n, pair in enumerate(zip(names, contents, strict=True)) if _excess(pair)), 0)
        if fitting:  # the server has applied these when it meets the one that is too large
            self._call("multi_set", names[:fitting], contents[:fitting])
        self._call("multi_set", names[fitting:], contents[fitting:])

    def delete_key(self, key: str, /) -> Any:
        return self._call("delete_key", self._key(key))

    def check(self, keys: list[str], /) -> Any:
        return self._call("check", as_list(keys, self._key))

    def num_keys(self) -> Any:
        return self._call("num_keys")

    def list_keys(self) -> list[str]:
        # The real order is that of a hash table, and a prefix also matches longer ones.
        keys = sorted((each.encode(errors="surrogateescape") for each in self._call("list_keys")), key=zlib.crc32)
        for prefix in (each.encode(errors="surrogateescape") for each in self._prefixes):
            if prefix in keys:
                raise IndexError(f"basic_string::substr: a PrefixStore cannot list a key that is its prefix {prefix!r}")
            keys = [each[len(prefix) + 1 :] for each in keys if each.startswith(prefix)]
        return [each.decode() for each in keys]

    def get(self, key: str, /) -> Any:
        name = self._key(key)
        return self._call("get", name, wait=("wait", [name]))

    def multi_get(self, keys: list[str], /) -> Any:
        names = as_list(keys, self._key)
        return self._call("multi_get", names, wait=("wait", names))

    def wait(self, keys: list[str], timeout: Any = ..., /) -> None:
        names = as_list(keys, self._key)
        self._call("wait", names, wait=("wait", names), timeout=None if timeout is ... else as_timeout(timeout))

    def barrier(self, key: str, world_size: int, timeout: timedelta | None = None) -> None:
        name, size, limit = self._key(key), as_integer(world_size), None if timeout is None else as_timeout(timeout)
        if not self._prefixes:
            self._call("barrier", name, size, wait=("barrier", name, size), timeout=limit)
            return
        # A PrefixStore inherits the generic barrier, which also ignores `set_timeout`.
        last = f"{name}/last_member"
        if self._call("add", f"{name}/num_members", 1) == size:
            self._call("set", last, b"1")
        self._call("wait", [last], wait=("wait", [last]), timeout=DEFAULT_TIMEOUT if limit is None else limit)

    def queue_push(self, *_: object, **__: object) -> NoReturn:
        self._run.refuse("uses the store's queues, which are not simulated: use `append` or `add`")

    queue_pop = queue_len = queue_push

    def _key(self, key: object) -> str:
        return self._prefix + as_key(key)

    def _call(self, name: str, *arguments: Any, wait: tuple[Any, ...] = (), timeout: timedelta | None = None) -> Any:
        run, connection = self._run, self._connection
        limit = (self.timeout if timeout is None else timeout).total_seconds()
        where = run.before_call(name, arguments)
        if connection.lock.locked():
            why = "another thread waits on this connection. `store.clone()` opens a second one"
            run.record("busy", f"has to put off its {name}: {why}", where, ())
        with connection.lock:
            if excess := _excess(arguments):
                connection.closed = connection.closed or f"the store closes a connection that sends {excess}"
                connection.failed |= "value" in excess  # it is still sending then
            if not run.server.up:
                connection.close()
            before = dict(run.server.data) if name not in ("get", "check", "wait", "multi_get") else None
            if wait and not connection.closed:
                blocked = self._wait(name, arguments, wait, limit, where)
                if blocked and name in _ONLY_WAIT and not connection.waiting:
                    return None
                if blocked and not connection.closed:
                    run.before_call(name, arguments)  # the value takes a second request, and may have changed by then
            reply = None if name in _ONLY_WAIT or connection.closed else connection.perform(name, arguments)
            if connection.closed:
                return self._fail(name, where)
            run.record("call", name, where, arguments, reply, changed=before not in (None, run.server.data))
            return reply

    def _wait(self, name: str, arguments: Sequence[Any], wait: Sequence[Any], limit: float, where: str) -> bool:
        """Wait for keys or at a barrier, and return whether the call has blocked. Raises DistStoreError."""
        run, connection, computer = self._run, self._connection, self._run.computer
        blocks = connection.ask(*wait) is None and not connection.closed
        if blocks:
            run.record("blocks", name, where, arguments, changed=name == "barrier")
            assert computer.current is not None
            connection.waiting = computer.current, name, where, arguments
            until = math.inf if limit < 0 else computer.now + limit  # torch passes it to poll(2)
            while connection.waiting and not connection.closed and (computer.now < until or not run.times_out()):
                until = until if computer.now < until else math.inf
                computer.block(None if until == math.inf else until - computer.now)
            if connection.closed or not connection.waiting:
                return True
            connection.waiting = None
            connection.ask("cancel")
        elif limit or connection.closed:
            return False
        elif name == "barrier":
            run.record("call", name, where, arguments, changed=True)
        # With a timeout of 0 the reply comes too late, even if the keys are there.
        run.record("timeout", name, where, arguments, None if blocks else AT_ONCE)
        what = f"keys: /{', /'.join(wait[1])}" if wait[0] == "wait" else f"key: {wait[1]}"
        message = f"{wait[0]} timeout after {limit * 1000:.0f}ms, {what}".encode(errors="surrogateescape")
        raise DistStoreError(message.decode())  # as in torch, a key that is no UTF-8 gives a UnicodeDecodeError

    def _fail(self, name: str, where: str) -> None:
        connection = self._connection
        is_silent, connection.failed, connection.waiting = name in _NO_REPLY and not connection.failed, True, None
        self._run.record("fails", f"its {name} {'is lost' if is_silent else 'fails'}: {connection.closed}", where, ())
        if not is_silent:
            raise DistNetworkError(f"Failed to recv, got 0 bytes: {connection.closed}")


def _excess(arguments: Sequence[Any]) -> str:
    """Say what in these arguments is beyond the server's limits; "" if nothing is."""
    for each in arguments:
        if isinstance(each, list):
            if excess := f"more than {MOST_KEYS} keys" if len(each) > MOST_KEYS else _excess(each):
                return excess
        elif isinstance(each, bytes) and len(each) > LARGEST_VALUE:
            return "a value above 8 MiB"
        elif isinstance(each, str) and len(each.encode(errors="surrogateescape")) > LONGEST_KEY:
            return f"a key above {LONGEST_KEY} bytes"
    return ""


class _Kind(StoreKind):
    native_barrier = True

    def runs_server(self, store: Client) -> bool:
        return store._serves


register(Client, _Kind())


@contextlib.contextmanager
def prefixes_in_python() -> Iterator[None]:
    """Let a `PrefixStore` call a client directly: pybind11 aborts if greenlets switch below its frames."""
    clients: WeakKeyDictionary[Store, tuple[Client, Store]] = WeakKeyDictionary()
    real_init, real_timeout = PrefixStore.__init__, PrefixStore.timeout

    def init(self: Store, prefix: str, store: Store) -> None:
        real_init(self, prefix, store)
        if isinstance(below := clients.get(store, [store])[0], Client):
            clients[self] = Client(below._run, below._connection, (*below._prefixes, as_key(prefix))), store
        for wrapped in getattr(below, "__dict__", {}).values() if self not in clients else ():
            if isinstance(wrapped, Store) and isinstance(client := clients.get(wrapped, [wrapped])[0], Client):
                client._run.refuse(f"puts a PrefixStore over its own {type(store).__name__}: wrap the PrefixStore")

    def forwarded(name: str) -> Any:
        real = getattr(PrefixStore, name)

        def method(self: Store, /, *arguments: Any, **named: Any) -> Any:
            if self in clients:
                return getattr(clients[self][0], name)(*arguments, **named)
            return real(self, *arguments, **named)

        return method

    names = [name for name in vars(Client) if not name.startswith("_") and hasattr(PrefixStore, name)]
    replaced: dict[str, Any] = {name: forwarded(name) for name in names}
    replaced["timeout"] = property(
        lambda self: clients[self][0].timeout if self in clients else real_timeout.fget(self)
    )
    with patch.multiple(PrefixStore, __init__=init, **replaced):
        yield
