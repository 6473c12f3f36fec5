"""The store client that a crew gets in a replay. It hands each call to the replay, as an operation of the protocol.

So the replay decides when a call reaches the real store, and whether its reply comes back.
"""

import re
from collections.abc import Callable
from datetime import timedelta
from functools import lru_cache
from typing import Any, NamedTuple

from torch.distributed import DistNetworkError, DistStoreError

from coxless.protocol import Operation, keys
from coxless.protocol.operations import Add, Append, Barrier, CompareSet, Delete, Read, Set, Wait
from coxless.stores.kinds import StoreKind, register

PREFIX = "r/"
"""The prefix of a crew's keys in a replay. It is stripped before the real store, since the model has none."""
OUTSIDE = "outside_the_run:"
"""The marker that a key without `PREFIX` gets in the real store."""
LOOK = "look"
"""The step name given to a read by `check` or `get`, which the protocol does not use."""

_incarnation = re.compile(keys.incarnation(0).replace("0", "[0-9]+"))


@lru_cache(maxsize=1 << 12)
def is_of_the_protocol(key: str) -> bool:
    """Whether the protocol's model includes this store key, which it does not for a heartbeat, for example.

    It includes the current decision, the member lists, the barriers, and each rank's count of process starts.
    """
    return (
        key == keys.REGISTER
        or key.startswith(keys.members(""))
        or keys.iteration_of_barrier(key) is not None
        or _incarnation.fullmatch(key) is not None
    )


class ListKeys(NamedTuple):
    """A request for the list of all keys in the store."""


Request = Operation | ListKeys


class Server(NamedTuple):
    """The two callbacks behind a fake store client: one is told of each new connection, and one answers requests."""

    connect: Callable[[SteppedStore], object]
    serve: Callable[[Request, float], Any]
    """Answers a request. It gets the request and how long (s) it may wait, and returns the reply."""


class SteppedStore:
    """A fake `torch.distributed.Store` that hands each call to the replay, which decides when and how to answer it."""

    def __init__(self, server: Server, *later: Server) -> None:
        """Make a fake store client whose requests are answered by the callbacks in `server`.

        Each `clone()` uses the next callbacks in `later`, and those of `server` when none are left.
        """
        self._server, self._later = server, list(later)
        self.closed = False
        self.given_up = False
        """Whether the crew knows that this connection is broken. On a real one, a call could get an old reply."""
        self.runs_server = False

    def clone(self) -> SteppedStore:
        server = self._later.pop(0) if self._later else self._server
        clone = SteppedStore(server)
        server.connect(clone)
        return clone

    def close(self) -> None:
        self.closed = True

    def set_timeout(self, timeout: timedelta) -> None:
        pass

    def check(self, names: list[str]) -> bool:
        return all(self._ask(Read(LOOK, _stored(name))) is not None for name in names)

    def get(self, key: str) -> bytes:
        return str(self._ask(Read(LOOK, _stored(key))) or "").encode()

    def barrier(self, key: str, size: int, patience: timedelta) -> None:
        self._wait(Barrier("", _stored(key), size), patience)

    def wait(self, names: list[str], patience: timedelta) -> None:
        self._wait(Wait("", _stored(names[0])), patience)

    def add(self, key: str, amount: int) -> int:
        return int(self._ask(Add("", _stored(key), amount)))

    def set(self, key: str, value: str) -> None:
        self._ask(Set("", _stored(key), value))

    def append(self, key: str, value: str) -> None:
        self._ask(Append("", _stored(key), value))

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        if expected == desired == keys.PROBE:
            text = self._ask(Read("", _stored(key)))
            return str(keys.PROBE if text is None else text).encode()
        return str(self._ask(CompareSet("", _stored(key), expected, desired))).encode()

    def delete_key(self, key: str) -> None:
        self._ask(Delete("", _stored(key)))

    def list_keys(self) -> list[str]:
        return [key.removeprefix(OUTSIDE) if key.startswith(OUTSIDE) else PREFIX + key for key in self._ask(ListKeys())]

    def _wait(self, operation: Operation, patience: timedelta) -> None:
        if not self._ask(operation, patience.total_seconds()):
            raise DistStoreError("wait timeout")

    def _ask(self, request: Request, patience: float = 0.0) -> Any:
        if self.given_up:
            raise AssertionError("the crew uses a connection that it has given up")
        if self.closed:
            raise DistNetworkError("the connection is closed")
        return self._server.serve(request, patience)


def _stored(key: str) -> str:
    return key.removeprefix(PREFIX) if key.startswith(PREFIX) else OUTSIDE + key


class SteppedStoreKind(StoreKind):
    """Tells the library that the replay's fake store has a native barrier: one operation, as in the model."""

    native_barrier = True

    def runs_server(self, store: Any) -> bool:
        return bool(store.runs_server)


register(SteppedStore, SteppedStoreKind())
