"""`Guard`: connection hooks that the owner of a store attaches to it, and that all its clones inherit."""

from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakKeyDictionary

from torch.distributed import Store


class Guard(NamedTuple):
    """Hooks for a store's clients: verify the server, allow a slow one extra time, and follow one that has moved."""

    check: Callable[[Store], None] = lambda client: None
    """Called with each new client before anything is written. For a wrong server it raises
    StoreUnreachableError, or OSError if the right one may still come."""
    slack: Callable[[], float] = lambda: 0.0
    """Returns the seconds that a server which is known to be slow may take, whatever the usual limits are."""
    address: Callable[[], str] = str
    """Returns the address to which new clients of a TCPStore connect; "" for that of the client that is cloned."""
    is_stale: Callable[[Store], bool] = lambda client: False
    """Whether the store has moved to another server since this client connected."""


NO_GUARD = Guard()
_guards: WeakKeyDictionary[Store, Guard] = WeakKeyDictionary()


def guarded(client: Store, guard: Guard) -> Store:
    """Verify a new client's server with `guard.check`, attach `guard` to the client, and return the client.

    Clones from `fresh_clone` inherit the guard (connection hooks). Raises what `guard.check` does for a wrong server.
    """
    if guard is not NO_GUARD:
        guard.check(client)
        attach(client, guard)
    return client


def attach(client: Store, guard: Guard) -> None:
    """Attach `guard` (connection hooks) to a store client, without calling `guard.check`. `fresh_clone` copies it."""
    _guards[client] = guard


def guard_of(store: Store) -> Guard:
    """Return the `Guard` (connection hooks) that is attached to `store`, or `NO_GUARD`, whose hooks do nothing."""
    try:
        return _guards.get(store, NO_GUARD)
    except TypeError:  # a user's store need not be hashable
        return NO_GUARD
