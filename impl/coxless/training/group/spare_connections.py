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
    """At most one idle clone of each store, closed when its origin is gone. Any thread may use this.

    A new connection takes four round trips, and torch asks the name server for the store's name each time.
    """

    def __init__(self) -> None:
        self._idle: weakref.WeakKeyDictionary[Store, Store] = weakref.WeakKeyDictionary()

    def take(self, origin: Store) -> Store:
        """Return a working connection to the same store as `origin`: the idle one, or else a new one."""
        try:
            clone = self._idle.pop(origin)
            probe = Attempt(partial(clone.check, [keys.REGISTER]))
            if not guard_of(origin).is_stale(clone) and probe.ended(PATIENCE):
                probe.result()
                return clone
        except (LookupError, OSError, RuntimeError):
            pass  # there is none, or it was cut
        return fresh_clone(origin)

    def keep(self, origin: Store, clone: Store) -> bool:
        """Keep `clone` for the next `take`, and return True; False if one is kept already, or it is no TCPStore."""
        return type(base_of(clone)) is TCPStore and self._idle.setdefault(origin, clone) is clone
