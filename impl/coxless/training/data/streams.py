"""Makes an IterableDataset indexable, so that it can be sharded by the global step."""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from coxless._internal.trees.checksum import checksum
from coxless._internal.trees.generators import of_process, state_of
from coxless.training.data.generators import seed_generators
from coxless.training.data.sharding import seed_of


class NumberedStream:
    """A map-style view of a stream: index n is its n-th sample. The stream repeats when it ends.

    Ranks ask for rising indices, and go back a few batches when the ranks change. So the last batches are cached. For
    earlier ones, the stream is read again. Each global batch is read whole, with the same seed on all ranks.
    """

    def __init__(self, stream: Iterable[Any], *, batch_size: int, seed: int, keep: int) -> None:
        """Wraps `stream`, without reading it yet.

        Args:
            stream: An iterable of samples that can be read several times.
            batch_size: The global batch size.
            seed: Seeds the random numbers that the stream draws.
            keep: How many of the last global batches are cached.
        """
        self.stream, self._batch_size, self._seed = stream, batch_size, seed
        self._kept: deque[tuple[list[Any], int]] = deque(maxlen=keep)
        self._next = 0
        """The global step of the batch that is read next."""
        self._samples: Iterator[Any] | None = None
        self._skips = callable(getattr(stream, "skip", None))
        self.length = 0
        """The number of samples in the stream, as soon as it has ended once."""

    def __getitem__(self, number: int) -> Any:
        position, place = divmod(number, self._batch_size)
        return self.batch(position)[0][place]

    def batch(self, position: int) -> tuple[list[Any], int]:
        """Returns the samples of the global batch for global step `position`, and their checksum."""
        if self._samples is None or position < self._next - len(self._kept):
            self._begin(position if self._skips else 0)
            if self._next and self._draws():  # after a skip, the stream would draw otherwise than on other ranks
                self._skips = False
                self._begin(0)
        while self._next <= position:
            self._read()
        return self._kept[position - self._next]

    def _begin(self, position: int) -> None:
        self._kept.clear()
        self._next, self._samples = position, self._samples_from(position * self._batch_size)

    def _draws(self) -> bool:
        """Read and cache the next global batch, and return whether the stream drew from the global RNGs for it."""
        seed_generators(seed_of(self._seed, "read", self._next))
        before = list(map(state_of, of_process().values()))
        self._read()
        return before != list(map(state_of, of_process().values()))

    def _read(self) -> None:
        seed_generators(seed_of(self._seed, "read", self._next))
        samples, self._samples = self._samples, None  # the iterator cannot go on after an error
        assert samples is not None
        batch = list(islice(samples, self._batch_size))
        self._kept.append((batch, checksum(batch)[0]))
        self._next, self._samples = self._next + 1, samples

    def _samples_from(self, start: int) -> Iterator[Any]:
        """Yields the stream's samples from index `start` on, and repeats it when it ends. Raises ValueError if empty.

        A `start` above 0 needs a method `skip`, as the streams of Hugging Face have. It may exceed the stream's length,
        and then reaches into a later pass.
        """
        stream: Any = self.stream
        if start:
            rest = iter(stream.skip(start))
            for first in islice(rest, 1):  # empty if the stream ends before `start`
                yield first
                yield from rest
                start = 0
        while True:
            count = 0
            for count, sample in enumerate(stream, 1):
                if count > start:
                    yield sample
            if not count:
                raise ValueError(f"the {type(stream).__name__} has no samples")
            self.length = self.length or count
            start = max(0, start - count)
