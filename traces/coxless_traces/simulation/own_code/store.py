"""The store that the user's code gets: a client of the simulated TCPStore server, whose every call is one step."""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NoReturn
from unittest.mock import patch
from weakref import WeakKeyDictionary

from torch.distributed import DistNetworkError, DistStoreError, PrefixStore, Store

from coxless.stores.kinds import StoreKind, register
from coxless_traces.simulation.machine.scheduler import Task
from coxless_traces.simulation.machine.threads import Lock
from coxless_traces.simulation.own_code.run import Run

_ONLY_WAIT = ("wait", "barrier")


@dataclass(eq=False)
class Connection:
    """One client connection to the simulated server. As in torch, a blocking call locks out all other threads."""

    run: Run
    lock: Lock
    timeout: timedelta = timedelta(seconds=300)
    answer: Any = None
    waiting: tuple[Task, str, str, Sequence[Any]] | None = None
    closed: bool = False

    def ask(self, command: str, *arguments: Any) -> Any:
        self.answer = self.run.server.links[self] = None  # type: ignore[index]
        if not self.closed:
            self.run.server.receive(self, command, arguments)  # type: ignore[arg-type]
        if self.closed:
            raise DistNetworkError("Failed to recv, got 0 bytes: the store closes a connection that adds to a text")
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
        self.closed = True


class Client(Store):  # type: ignore[misc]  # torch's types are not followed
    """A simulated `TCPStore` client. With `prefix`, it acts as a `PrefixStore` over one."""

    host, port = "localhost", 29400

    def __init__(self, run: Run, connection: Connection | None = None, prefix: str = "") -> None:
        super().__init__()
        self._run, self._prefix = run, prefix
        self._connection = connection or Connection(run, Lock(run.computer))

    @property
    def timeout(self) -> timedelta:
        return self._connection.timeout

    def set_timeout(self, timeout: timedelta) -> None:
        self._connection.timeout = _duration(timeout)

    def clone(self) -> "Client":
        return Client(self._run, Connection(self._run, Lock(self._run.computer), self.timeout), self._prefix)

    def has_extended_api(self) -> bool:
        return True

    def set(self, key: str, value: str | bytes) -> None:
        self._call("set", self._key(key), _bytes(value))

    def append(self, key: str, value: str | bytes) -> None:
        self._call("append", self._key(key), _bytes(value))

    def add(self, key: str, value: int) -> Any:
        return self._call("add", self._key(key), range(value).stop)

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> Any:
        return self._call("compare_set", self._key(key), _bytes(expected_value), _bytes(desired_value))

    def multi_set(self, keys: list[str], values: list[str | bytes]) -> None:
        self._call("multi_set", self._keys(keys), [_bytes(each) for each in values])

    def delete_key(self, key: str) -> Any:
        return self._call("delete_key", self._key(key))

    def check(self, keys: list[str]) -> Any:
        return self._call("check", self._keys(keys))

    def num_keys(self) -> Any:
        return self._call("num_keys")

    def list_keys(self) -> list[str]:
        return [each.removeprefix(self._prefix) for each in self._call("list_keys") if each.startswith(self._prefix)]

    def get(self, key: str) -> Any:
        return self._call("get", self._key(key), wait=("wait", [self._key(key)]))

    def multi_get(self, keys: list[str]) -> Any:
        return self._call("multi_get", self._keys(keys), wait=("wait", self._keys(keys)))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        self._call("wait", self._keys(keys), wait=("wait", self._keys(keys)), timeout=timeout)

    def barrier(self, key: str, world_size: int, timeout: timedelta | None = None) -> None:
        arguments = self._key(key), world_size
        self._call("barrier", *arguments, wait=("barrier", *arguments), timeout=timeout)

    def queue_push(self, *_: object, **__: object) -> NoReturn:
        self._run.refuse("uses the store's queues, which are not simulated: use `append` or `add`")

    queue_pop = queue_len = queue_push

    def _key(self, key: str) -> str:
        return self._prefix + _bytes(key).decode()

    def _keys(self, keys: list[str]) -> list[str]:
        if isinstance(keys, str | bytes):
            raise TypeError(f"the store takes a list of keys here, not {keys!r}")
        return [self._key(each) for each in keys]

    def _call(self, name: str, *arguments: Any, wait: tuple[Any, ...] = (), timeout: timedelta | None = None) -> Any:
        run, connection = self._run, self._connection
        limit = (self.timeout if timeout is None else _duration(timeout)).total_seconds()
        where = run.before_call(name, arguments)
        if connection.lock.locked():
            why = "another thread waits on this connection. `store.clone()` opens a second one"
            run.record("busy", f"has to put off its {name}: {why}", where, ())
        with connection.lock:
            before = dict(run.server.data) if name not in ("get", "check", "wait", "multi_get") else None
            if wait and connection.ask(*wait) is None:
                run.record("blocks", name, where, arguments, changed=name == "barrier")
                assert run.computer.current is not None
                connection.waiting, until = (run.computer.current, name, where, arguments), run.computer.now + limit
                while connection.waiting and run.computer.now < until:
                    run.computer.block(until - run.computer.now)
                if connection.waiting:
                    connection.waiting, run.computer.has_measured_time = None, True
                    connection.ask("cancel")
                    run.record("timeout", name, where, arguments)
                    keys = ", /".join(wait[1]) if wait[0] == "wait" else wait[1]
                    raise DistStoreError(f"wait timeout after {limit * 1000:.0f}ms, keys: /{keys}")
                if name in _ONLY_WAIT:
                    return None
                run.before_call(name, arguments)  # the value takes a second request, and may have changed by then
            reply = None if name in _ONLY_WAIT else connection.perform(name, arguments)
            run.record("call", name, where, arguments, reply, changed=before not in (None, run.server.data))
            return reply


def _bytes(value: str | bytes) -> bytes:
    if not isinstance(value, str | bytes | bytearray):
        raise TypeError(f"the store takes str or bytes, not {value!r:.60}")
    return value.encode() if isinstance(value, str) else bytes(value)


def _duration(timeout: timedelta | float) -> timedelta:
    if not isinstance(timeout, timedelta | float):
        raise TypeError(f"the store takes a timedelta as a timeout, not {timeout!r:.60}")
    return timeout if isinstance(timeout, timedelta) else timedelta(seconds=timeout)


class _Kind(StoreKind):
    native_barrier = True


register(Client, _Kind())


@contextlib.contextmanager
def prefixes_in_python() -> Iterator[None]:
    """Let a `PrefixStore` call a client directly: pybind11 aborts if greenlets switch below its frames."""
    clients: WeakKeyDictionary[Store, tuple[Client, Store]] = WeakKeyDictionary()
    real_init = PrefixStore.__init__

    def init(self: Store, prefix: str, store: Store) -> None:
        real_init(self, prefix, store)
        if isinstance(below := clients.get(store, [store])[0], Client):
            clients[self] = Client(below._run, below._connection, f"{below._prefix}{prefix}/"), store

    def forwarded(name: str) -> property:
        real = getattr(PrefixStore, name)
        return property(lambda self: getattr(clients[self][0], name) if self in clients else real.__get__(self, Store))

    names = [name for name in vars(Client) if not name.startswith("_") and hasattr(PrefixStore, name)]
    replaced: dict[str, Any] = {name: forwarded(name) for name in names}
    with patch.multiple(PrefixStore, __init__=init, **replaced):
        yield
