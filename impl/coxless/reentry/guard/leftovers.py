"""What entries leave behind, and threads clear away: closed backends, connections, and keys in the store."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import weakref
from contextlib import ExitStack
from functools import partial

import torch.distributed as dist

from coxless.protocol import keys
from coxless.stores.blocking_calls import EXIT_LIMIT, Attempt, start_in_torch
from coxless.stores.torch_stores import base_of, close_store, fresh_clone, kind_of
from coxless.training.group.pending_work import Background

logger = logging.getLogger(__name__)

PATIENCE = 1.0
"""Seconds within which a connection that was idle has to answer."""


class Spares:
    """At most one idle clone of each store, closed when its origin is gone. Any thread may use this.

    For each new connection torch asks the name server for the store's name. Where that is slow, it delays each group.
    """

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


class Leftovers:
    """One for the process, since what an entry leaves outlives it."""

    def __init__(self) -> None:
        self.background = Background()
        """Destroys the backends. It never waits for the store."""
        self.spares = Spares()
        self._prefixes: list[tuple[dist.Store, str]] = []
        self._deleting = False
        self._lock = threading.Lock()

    def delete_keys(self, store: dist.Store, prefix: str) -> None:
        """Has the keys with this prefix deleted soon. Each rank does, since any other may be dead."""
        with self._lock:
            self._prefixes.append((store, prefix))
            if not self._deleting:
                self._deleting = True
                start_in_torch(self._delete, "coxless-clean")

    def _delete(self) -> None:
        while True:
            with self._lock:
                due, self._prefixes = self._prefixes, []
                if not due:
                    self._deleting = False
                    return
            for store in {id(store): store for store, _ in due}.values():
                try:
                    self._delete_in(store, tuple(prefix for where, prefix in due if where is store))
                except Exception as error:  # noqa: BLE001  (nobody reads these keys again)
                    logger.debug("keys of process groups stay in the store: %s", str(error).partition("\n")[0])

    def _delete_in(self, store: dist.Store, prefixes: tuple[str, ...]) -> None:
        with ExitStack() as opened:
            own = self.spares.take(store)
            opened.callback(close_store, own)
            for key in kind_of(own).list_keys(own):
                if key.startswith(prefixes):
                    own.delete_key(key)
            if self.spares.keep(store, own):
                opened.pop_all()


_by_process: dict[int, Leftovers] = {}


def leftovers() -> Leftovers:
    """Those of this process. A forked child has none of its parent's threads."""
    if os.getpid() not in _by_process:
        _by_process[os.getpid()] = Leftovers()
    return _by_process[os.getpid()]


@atexit.register
def _let_backends_end() -> None:
    """A thread that comes back from a destructor of torch while the interpreter ends aborts the process."""
    if (own := _by_process.get(os.getpid())) is not None:
        own.background.settle(EXIT_LIMIT)
        own.background.flush(EXIT_LIMIT)  # the last backend counts as gone while it is destroyed
