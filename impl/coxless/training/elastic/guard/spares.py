"""Connections to a TCPStore that serve one meeting after another.

For each new one torch asks the name server for the store's name. Where that is slow, it would delay each group.
"""

from __future__ import annotations

import weakref
from functools import partial

import torch.distributed as dist

from coxless.protocol import keys
from coxless.stores.blocking_calls import Attempt
from coxless.stores.torch_stores import base_of, fresh_clone

PATIENCE = 1.0
"""Seconds within which a connection that was idle has to answer."""


class Spares:
    """At most one idle clone of each store, closed when its origin is gone. Any thread may use this."""

    def __init__(self) -> None:
        self._idle: weakref.WeakKeyDictionary[dist.Store, dist.Store] = weakref.WeakKeyDictionary()

    def take(self, origin: dist.Store) -> dist.Store:
        """As `fresh_clone`."""
        try:
            clone = self._idle.pop(origin)
            probe = Attempt(partial(clone.check, [keys.REGISTER]))
            if probe.ended(PATIENCE):
                probe.result()
                return clone
        except (LookupError, OSError, RuntimeError):
            pass  # there is none, or it was cut
        return fresh_clone(origin)

    def keep(self, origin: dist.Store, clone: dist.Store) -> bool:
        """Says whether it has taken the clone back. It takes no second one, and none that a call has to close."""
        return type(base_of(clone)) is dist.TCPStore and self._idle.setdefault(origin, clone) is clone
