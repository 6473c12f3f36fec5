"""The requests that protocol generators yield: store operations, and questions about timeouts.

Each carries the name of the step that asks, as in docs/protocol.md. The driver, which runs the generator, performs the
request and sends the reply back in. If it does not know whether an operation took effect, it throws `ConnectionBroken`.
"""

from collections.abc import Generator
from typing import NamedTuple

from coxless.protocol.values import Member


class Add(NamedTuple):
    """A request to add `amount` to a counter in the store. The reply is the new value."""

    step: str
    key: str
    amount: int


class Barrier(NamedTuple):
    """A request to arrive at a barrier in the store, and to wait until `size` callers have arrived.

    The reply is True if they have, and False after a timeout. The caller stays counted either way, and so must never
    ask twice. This is one command of TCPStore (Store.barrier).
    """

    step: str
    key: str
    size: int


class Set(NamedTuple):
    """A request to set a key in the store. It has no reply."""

    step: str
    key: str
    value: str


class Append(NamedTuple):
    """A request to append to a key's value in the store. It has no reply."""

    step: str
    key: str
    value: str


class CompareSet(NamedTuple):
    """A request for a compare-and-swap in the store: set the key to `desired` if it holds `expected`.

    Reply: `desired` if the key held `expected`, or was missing and `expected` is "". Otherwise the value that it holds.
    When the key is missing and `expected` is not "", the reply is `expected` itself.
    """

    step: str
    key: str
    expected: str
    desired: str


class Read(NamedTuple):
    """A request to read a store key without blocking. The reply is its value, or None if the key is missing."""

    step: str
    key: str


class Wait(NamedTuple):
    """A request to wait until a store key exists. The reply is True if it does, and False after a timeout."""

    step: str
    key: str


class Delete(NamedTuple):
    """A request to delete a key from the store. Its reply is not used."""

    step: str
    key: str


class ReadHeartbeat(NamedTuple):
    """A request to read a member's heartbeat. The reply is whether this rank now suspects that the member is dead."""

    step: str
    member: Member


class JoinTimedOut(NamedTuple):
    """A request to check whether the wait for all ranks at the job's start has timed out. The reply is a bool."""

    step: str


Operation = Add | Barrier | Set | Append | CompareSet | Read | Wait | Delete | ReadHeartbeat | JoinTimedOut


class ConnectionBroken(Exception):  # not a RuntimeError, as a store's own timeouts are
    """The connection to the store broke: the operation may or may not have taken effect, and data may be lost.

    The protocol is written as generators that yield store operations. The code that performs an operation throws this
    exception into the generator that yielded it.
    """


type Steps[T] = Generator[Operation, object, T]
"""Protocol steps: they yield operations, receive the replies, and return a T."""

# A step that needs a reply uses `yield from` and one of these functions. They give the reply its type.


def add(step: str, key: str, amount: int) -> Generator[Operation, int, int]:
    """Yield a request to add `amount` to a counter in the store, and return the new value.

    `step` names the protocol step that makes the request.
    """
    return (yield Add(step, key, amount))


def barrier(step: str, key: str, size: int) -> Generator[Operation, bool, bool]:
    """Yield a request to wait at a barrier, and return whether all `size` callers arrived before the timeout.

    `step` names the protocol step that makes the request.
    """
    return (yield Barrier(step, key, size))


def compare_set(step: str, key: str, expected: str, desired: str) -> Generator[Operation, str, str]:
    """Yield a compare-and-swap request, and return what the key holds now, or `expected` if the key is missing.

    `step` names the protocol step that makes the request.
    """
    return (yield CompareSet(step, key, expected, desired))


def read(step: str, key: str) -> Generator[Operation, str | None, str | None]:
    """Yield a request to read a store key, and return its value, or None if the key is missing.

    `step` names the protocol step that makes the request.
    """
    return (yield Read(step, key))


def wait(step: str, key: str) -> Generator[Operation, bool, bool]:
    """Yield a request to wait for a store key, and return whether it existed before the timeout.

    `step` names the protocol step that makes the request.
    """
    return (yield Wait(step, key))


def read_heartbeat(step: str, member: Member) -> Generator[Operation, bool, bool]:
    """Yield a request to read the member's heartbeat, and return whether this rank now suspects that it is dead.

    `step` names the protocol step that makes the request.
    """
    return (yield ReadHeartbeat(step, member))


def join_timed_out(step: str) -> Generator[Operation, bool, bool]:
    """Yield a request to check the join timeout, and return whether it has passed.

    The join timeout limits the wait for all ranks at the job's start. `step` names the protocol step that makes the
    request.
    """
    return (yield JoinTimedOut(step))
