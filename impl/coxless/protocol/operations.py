"""What a protocol generator may ask of its driver: one store operation, or one question about time.

Each operation carries the name of the step that asks, as in docs/protocol.md. The driver sends the reply
back into the generator. If it does not know whether the operation took effect, it throws `ConnectionBroken`.
"""

from collections.abc import Generator
from typing import NamedTuple, TypeVar

from coxless.protocol.values import Member


class Add(NamedTuple):
    """Add to a counter. Reply: the new value."""

    step: str
    key: str
    amount: int


class Barrier(NamedTuple):
    """Add this caller to the barrier's count, and wait until `size` callers have arrived.

    Reply: True when they were, False when the patience ran out. The caller stays counted either way, and so must never
    ask twice. This is one command of TCPStore (Store.barrier).
    """

    step: str
    key: str
    size: int


class Set(NamedTuple):
    """Set a key. No reply."""

    step: str
    key: str
    value: str


class Append(NamedTuple):
    """Append to a key. No reply."""

    step: str
    key: str
    value: str


class CompareSet(NamedTuple):
    """Set a key if it holds what is expected.

    Reply: `desired` if the key held `expected`, or was missing and `expected` is "". Otherwise the value that it holds.
    When the key is missing and `expected` is not "", the reply is `expected` itself.
    """

    step: str
    key: str
    expected: str
    desired: str


class Read(NamedTuple):
    """Read a key without blocking. Reply: the value, or None when the key is missing."""

    step: str
    key: str


class Wait(NamedTuple):
    """Wait for a key. Reply: True when it exists, False when the patience (the limit of one wait) ran out."""

    step: str
    key: str


class Delete(NamedTuple):
    """Delete a key. Nobody uses the reply."""

    step: str
    key: str


class ReadHeartbeat(NamedTuple):
    """Read a member's heartbeat. Reply: whether this rank now suspects the member."""

    step: str
    member: Member


class JoinTimedOut(NamedTuple):
    """Ask whether the first iteration has waited long enough for ranks that never joined. No store is involved."""

    step: str


Operation = Add | Barrier | Set | Append | CompareSet | Read | Wait | Delete | ReadHeartbeat | JoinTimedOut


class ConnectionBroken(Exception):  # not a RuntimeError, as a store's own timeouts are
    """The connection to the store broke: the operation may or may not have taken effect, and data may be lost.

    The driver throws this into the generator that asked for the operation.
    """


T = TypeVar("T")

Steps = Generator[Operation, object, T]
"""Protocol steps: they yield operations, receive the replies, and return a T."""

# A step that needs a reply uses `yield from` and one of these functions. They give the reply its type.


def add(step: str, key: str, amount: int) -> Generator[Operation, int, int]:
    """Yield an `Add`. Returns the new value."""
    return (yield Add(step, key, amount))


def barrier(step: str, key: str, size: int) -> Generator[Operation, bool, bool]:
    """Yield a `Barrier`. Returns whether all `size` callers came before the patience ran out."""
    return (yield Barrier(step, key, size))


def compare_set(step: str, key: str, expected: str, desired: str) -> Generator[Operation, str, str]:
    """Yield a `CompareSet`. Returns what the key holds now, or `expected` when the key is missing."""
    return (yield CompareSet(step, key, expected, desired))


def read(step: str, key: str) -> Generator[Operation, str | None, str | None]:
    """Yield a `Read`. Returns the value, or None when the key is missing."""
    return (yield Read(step, key))


def wait(step: str, key: str) -> Generator[Operation, bool, bool]:
    """Yield a `Wait`. Returns whether the key was there before the patience ran out."""
    return (yield Wait(step, key))


def read_heartbeat(step: str, member: Member) -> Generator[Operation, bool, bool]:
    """Yield a `ReadHeartbeat`. Returns whether this rank now suspects the member."""
    return (yield ReadHeartbeat(step, member))


def join_timed_out(step: str) -> Generator[Operation, bool, bool]:
    """Yield a `JoinTimedOut`. Returns whether founding has waited long enough for ranks that were never seen."""
    return (yield JoinTimedOut(step))
