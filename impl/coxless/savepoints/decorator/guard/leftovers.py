"""What entries leave behind, and threads clear away: closed backends, connections, and keys in the store."""

import atexit
import logging
import os
import threading
from contextlib import ExitStack

import torch.distributed as dist

from coxless.stores.blocking_calls import EXIT_LIMIT, start_in_torch
from coxless.stores.torch_stores import close_store, kind_of
from coxless.training.group.pending_work import Background
from coxless.training.group.spare_connections import Spares

logger = logging.getLogger(__name__)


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
