"""Reads a store, with a time limit for each look, and never writes.

The calls of a look run in a thread of their own. So a store that hangs delays nobody who looks.
"""

import contextlib
import socket
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial

from torch.distributed import DistStoreError

from coxless.errors import CoxlessError, StoreUnreachableError
from coxless.protocol.values import corrupt
from coxless.stores.address import kind_at, normalized
from coxless.stores.blocking_calls import Attempt
from coxless.stores.kinds import Readable, StoreKind

CONNECT_LIMIT = timedelta(seconds=3)
"""How long connecting may take."""
LOOK_LIMIT = timedelta(seconds=3)
"""How long the store may take to answer all the questions of one look."""
SPACE_LIMIT = timedelta(seconds=1)
"""How much of that it may take to tell how full it is."""
SPACE_EVERY = 3.0
"""Seconds between two such questions: each member of etcd is asked, also one that is away."""


class Reading:
    """What a look may ask of the store."""

    def __init__(self, store: Readable, kind: StoreKind) -> None:
        self._store = store
        self._kind = kind
        self._space: tuple[float, str | None] | None = None

    def lack_of_space(self) -> str | None:
        """Say in a sentence that the store is full or nearly so; None if it has room, or does not tell."""
        if self._space is None or time.monotonic() - self._space[0] >= SPACE_EVERY:
            told = self._kind.lack_of_space(self._store, SPACE_LIMIT)
            self._space = (time.monotonic(), told)
        return self._space[1]

    def names(self) -> list[str] | None:
        """Return all keys, or None if the store cannot list them."""
        try:
            return self._kind.list_keys(self._store)
        except AttributeError, NotImplementedError, UnicodeDecodeError:
            return None

    def values(self, keys: Sequence[str]) -> dict[str, str]:
        """As `raw_values`, as text. Raises CorruptStoreError for a value that is not ASCII."""
        return {key: _text_of(key, value) for key, value in self.raw_values(keys).items()}

    def raw_values(self, keys: Sequence[str]) -> dict[str, bytes]:
        """Return the values of those keys that are there. Does not wait for the others."""
        wanted = list(dict.fromkeys(keys))
        if not wanted:
            return {}
        if self._store.check(wanted):
            with contextlib.suppress(DistStoreError):  # one was deleted between the two requests
                return dict(zip(wanted, self._store.multi_get(wanted), strict=True))
        if len(wanted) == 1:
            return {}
        middle = len(wanted) // 2
        return {**self.raw_values(wanted[:middle]), **self.raw_values(wanted[middle:])}


class Source:
    """The store at an address. It is connected again after a failure."""

    def __init__(self, address: str) -> None:
        """Nothing is connected yet. Raises ValueError if the text is not an address."""
        address = normalized(address)
        self._kind = kind_at(address)
        self._address = address
        self.where = str(self._kind.parse(address))
        """The address without a password."""
        self._store: Readable | None = None
        self._reading: Reading | None = None
        self._socket: socket.socket | None = None

    def ask[T](self, question: Callable[[Reading], T]) -> T:
        """Return the answer to the question.

        Raises:
            StoreUnreachableError: The store did not answer in time.
            CoxlessError: What else `StoreKind.connect_to_read` and the question raise.
        """
        attempt = Attempt(partial(question, self._reading or self._connect()))
        if not attempt.ended(LOOK_LIMIT.total_seconds()):
            self.close()
            raise StoreUnreachableError(
                f"the store at {self.where} accepts connections but does not answer: its process may be stopped, or "
                "its machine overloaded"
            )
        try:
            return attempt.result()
        except CoxlessError:
            raise
        except (RuntimeError, OSError) as error:  # DistNetworkError and the like
            self.close()
            reason = str(error).partition("\n")[0]
            raise StoreUnreachableError(f"the store at {self.where} cannot be reached: {reason}") from None

    def _connect(self) -> Reading:
        self._store = self._kind.connect_to_read(self._address, CONNECT_LIMIT)
        self._socket = self._kind.socket_of(self._store)
        self._reading = Reading(self._store, self._kind)
        return self._reading

    def close(self) -> None:
        """Close the connection, also while a call is blocked on it."""
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            self._socket.close()
        if self._store is not None:
            self._kind.close(self._store)
        self._store = self._reading = self._socket = None


def _text_of(key: str, value: bytes) -> str:
    try:
        return value.decode("ascii")
    except UnicodeDecodeError:
        raise corrupt(key, value, "text in ASCII") from None
