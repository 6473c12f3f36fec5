"""Resuming a pass in which a thread of the script's loads ahead.

A savepoint has the generators as of any moment of that thread. But a resume has made its draws again, from the start of
the pass. So the thread is held while the savepoint is restored, and then goes on with the generators that it had.
"""

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from coxless.savepoints.rank.loading.sources import Generators, State, differing

_PATIENCE = 10.0
"""Seconds to wait for a second batch, which tells the draws of a batch from those that seed the pass."""
_gates: dict[int, Gate] = {}


def gated(loader: object, iterator: Iterator[Any]) -> Iterator[Any]:
    """Return the new iterator of a DataLoader, behind a gate if it is part of such a resume."""
    gate = _gates.get(id(loader))
    return iterator if gate is None else iter(lambda: gate.load(iterator), _gates)


class Gate:
    """Holds back the loads of a prefetching thread while a resume reads the pass again."""

    def __init__(self, generators: Generators) -> None:
        self._generators, self._turn = generators, threading.Condition()
        self._loads, self._is_shut, self._watches = 0, False, True
        self._after: State = {}
        self._drawn: set[str] = set()
        self.draws_elsewhere = False
        """Whether random numbers were drawn between two loads, where the thread cannot be held."""

    @contextmanager
    def before(self, loaders: Iterable[object]) -> Iterator[None]:
        """The pass is read again within the block. Afterwards the gate is shut."""
        _gates.update(dict.fromkeys(map(id, loaders), self))
        try:
            yield
        finally:
            _gates.clear()
        self._is_shut = self._loads > 1  # Or a busy thread would keep the lock.
        with self._turn:
            self._turn.wait_for(lambda: self._loads != 1, _PATIENCE)
            self._is_shut, self._watches = True, False
            self._look()

    def load(self, iterator: Iterator[Any]) -> Any:
        """Return the next batch. Raises StopIteration."""
        with self._turn:
            self._turn.wait_for(lambda: not self._is_shut)
            if not self._watches:
                return next(iterator)
            before = self._look()
            try:
                return next(iterator)
            finally:
                self._after = self._generators.get()
                self._drawn.update(differing(before, self._after) if self._loads else ())
                self._loads += 1
                self._turn.notify_all()

    def _look(self) -> State:
        now = self._generators.get()
        self.draws_elsewhere |= bool(differing(self._after, now))
        return now

    def open(self, *, restore: bool) -> None:
        """Let the thread go on. restore: with its generators."""
        with self._turn:
            self._generators.set({name: self._after[name] for name in self._drawn if restore})
            self._is_shut = False
            self._turn.notify_all()
