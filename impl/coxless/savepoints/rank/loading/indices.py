"""The sampler that a DataLoader's iterator gets: the script's own, which can begin further on.

Patches:
    - A tracked loader's sampler has a wrapper that counts its indices. A pickle of it is that of the script's sampler.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from coxless._internal.patching import pickled_as
from coxless.savepoints.rank.loading.tape import Tape, digest

_INTEGERS = {int, np.int32, np.int64}
LazyDigest = int | list[int]
"""A digest, or a copy of the indices to compute it from: only a savepoint needs one."""


class Indices:
    """Stands in for a sampler. Persistent workers keep it, so it serves one pass after the other."""

    def __init__(self) -> None:
        self.source: Any = None
        self.current: Draws | None = None
        self.before_seed: Callable[[], None] | None = None
        """Called once, just before a new iterator draws the seed of its workers."""
        self.idle_once = False
        """A new iterator with workers begins its sampler twice, and one that is used again does so once."""

    def __iter__(self) -> Iterator[Any]:
        assert self.current is not None
        if self.idle_once:
            self.idle_once = False
            return iter(())
        iterator = iter(self.source)
        if call := self.before_seed:
            self.before_seed = None
            call()
        return (_StatefulDrawing if hasattr(iterator, "state_dict") else _Drawing)(iterator, self.current)

    def __len__(self) -> int:
        return len(self.source)

    def __reduce__(self) -> tuple[Any, ...]:
        """A spawned worker gets the script's sampler, if its dataset or collator refers to the loader."""
        return pickled_as(self.source)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("source"), name)


class StatefulIndices(Indices):
    """For a sampler that torchdata asks for its state."""

    def state_dict(self) -> Any:
        """Return the sampler's."""
        return self.source.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Pass it on to the sampler."""
        self.source.load_state_dict(state)


class Draws:
    """The indices that one pass has drawn."""

    def __init__(self, tape: Tape, *, skip: int, in_flight: int) -> None:
        self.tape, self.skip = tape, skip
        self.stopped = False
        self._digests: deque[tuple[int, LazyDigest]] = deque(maxlen=in_flight + 2)

    def next(self, iterator: Iterator[Any]) -> Any:
        """Return the indices of the next batch that is to be loaded. Raises StopIteration."""
        if self.stopped:
            raise StopIteration
        while self.tape.position < self.skip:
            self.tape.next(iterator)
        number, indices = self.tape.position, self.tape.next(iterator)
        is_plain = type(indices) is list and set(map(type, indices)) <= _INTEGERS  # other items could change later
        self._digests.append((number, indices.copy() if is_plain else digest(indices)))
        return indices

    def digest_of(self, number: int) -> LazyDigest | None:
        """Return the digest of the indices of a recent batch."""
        return dict(self._digests).get(number)


class _Drawing:
    def __init__(self, iterator: Any, draws: Draws) -> None:
        self._iterator, self._draws = iterator, draws

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return self._draws.next(self._iterator)


class _StatefulDrawing(_Drawing):
    def state_dict(self) -> Any:
        return self._iterator.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self._iterator.load_state_dict(state)
