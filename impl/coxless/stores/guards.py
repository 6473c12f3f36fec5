"""Guards: checks and extra time that the owner of a store attaches to it, and that all its clones inherit."""

from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakKeyDictionary

from torch.distributed import Store


class Guard(NamedTuple):
    """A check of each new client's server, extra time for a slow one, and the way to one that has moved."""

    check: Callable[[Store], None] = lambda client: None
    """Called with each new client before anything is written. For a wrong server it raises
    StoreUnreachableError, or OSError if the right one may still come."""
    slack: Callable[[], float] = lambda: 0.0
    """The seconds that a server which is known to be slow may take, whatever the usual limits are."""
    address: Callable[[], str] = str
    """Where new clients of a TCPStore connect; "" for the address of the client that is cloned."""
    is_stale: Callable[[Store], bool] = lambda client: False
    """Whether the store has moved since this client connected."""


NO_GUARD = Guard()
_guards: WeakKeyDictionary[Store, Guard] = WeakKeyDictionary()


def guarded(client: Store, guard: Guard) -> Store:
    """Check a new client, and return it. Its clones inherit the guard."""
    if guard is not NO_GUARD:
        guard.check(client)
        attach(client, guard)
    return client


def attach(client: Store, guard: Guard) -> None:
    """Make the clones of a client inherit the guard, without a check of the client itself."""
    _guards[client] = guard


def guard_of(store: Store) -> Guard:
    """Return the guard that `guarded` has attached to a store, or `NO_GUARD`."""
    try:
        return _guards.get(store, NO_GUARD)
    except TypeError:  # a user's store need not be hashable
        return NO_GUARD
