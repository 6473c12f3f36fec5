"""Keeps the store connection of one rendezvous for the next."""

import weakref
from functools import partial

from torch.distributed import Store, TCPStore

from coxless.protocol import keys
from coxless.stores.blocking_calls import Attempt
from coxless.stores.guards import guard_of
from coxless.stores.torch_stores import base_of, fresh_clone

PATIENCE = 1.0
"""Seconds within which a connection that was idle has to answer."""


class Spares:
    """A cache of at most one idle connection for each store, closed when the original store object is freed.

    Any thread may use it. A new connection takes four round trips, and torch resolves the store's host name each time.
    """

    def __init__(self) -> None:
        self._idle: weakref.WeakKeyDictionary[Store, Store] = weakref.WeakKeyDictionary()

    def take(self, origin: Store) -> Store:
        """Return a working connection to the same store as `origin`: the cached idle one, or else a new one."""
        try:
            clone = self._idle.pop(origin)
            probe = Attempt(partial(clone.check, [keys.REGISTER]))
            if not guard_of(origin).is_stale(clone) and probe.ended(PATIENCE):
                probe.result()
                return clone
        except LookupError, OSError, RuntimeError:
            pass  # there is none, or it was cut
        return fresh_clone(origin)

    def keep(self, origin: Store, clone: Store) -> bool:
        """Cache `clone`, a connection to the same store as `origin`, for the next `take`. Return whether it was cached.

        Only a TCPStore is cached, and only if `origin` has no cached connection yet.
        """
        return type(base_of(clone)) is TCPStore and self._idle.setdefault(origin, clone) is clone
