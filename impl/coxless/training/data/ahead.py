"""Prefetches a rank's parts of the next global batches, with torch's DataLoader."""

import multiprocessing
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, default_collate

from coxless._internal.garbage import no_garbage_collection
from coxless.training.data.loading import Loaded, Loading, Part, Task
from coxless.training.data.workers import begin_worker

Numbers = Callable[[Part], list[int]]
"""A function that returns the dataset indices of one rank's part of a global batch."""


class Ahead:
    """Loads a rank's part of a batch, and prefetches its parts of the following steps.

    Its workers live as long as this object.
    """

    def __init__(self, dataset: Any, numbers: Numbers, *, seed: int, **options: Any) -> None:
        """Create the DataLoader, and start its workers, each with a copy of the dataset as it is now.

        Args:
            dataset: A map-style dataset.
            numbers: Returns the dataset indices of one rank's part of a global batch.
            seed: Seeds the random numbers that the dataset draws.
            options: For torch's DataLoader.

        Raises:
            TypeError: `options` has `shuffle`, `sampler`, `batch_sampler`, `drop_last` or `in_order`.
        """
        for name in ("shuffle", "sampler", "batch_sampler", "drop_last", "in_order"):
            if name in options:
                raise TypeError(f"{name} cannot be given: the position of the training says which samples are loaded")
        self._loading = Loading(dataset, options.pop("collate_fn", None) or default_collate, seed)
        self._tasks = _Tasks(numbers)
        self._expected: Part | None = None
        """The part that the workers deliver next."""
        options.pop("persistent_workers", None)  # the DataLoader sees one endless epoch
        self._begin: Callable[[int], None] | None = options.pop("worker_init_fn", None)
        # A clone, or the loader would draw from the default generator, and so change the model's initial weights.
        options.setdefault("generator", torch.default_generator.clone_state())
        self._loader: DataLoader[Any] = DataLoader(
            self._loading, batch_size=None, sampler=self._tasks, collate_fn=_as_it_is, **options
        )
        # Not at the first step, where the other ranks would wait for the workers to start.
        self._results: Iterator[Loaded] | None = self._start()

    def load(self, part: Part) -> Loaded:
        """Loads and collates the samples of `part`, one rank's share of a global batch.

        Prefetched batches are dropped unless `part` follows the previous one: the next global step, split the same way.

        Raises:
            Exception: What the dataset raises, or what the DataLoader says of a worker that has died. The next call
                loads the part again, if need be with new workers.
        """
        if part != self._expected:
            self._tasks.begin(part)
            self._loading.begin(self._tasks.series)
        self._expected = None  # set again once the load has succeeded
        if self._results is None:
            self._results = self._start()
        try:
            loaded = next(self._results)
            while loaded.series != self._tasks.series:
                loaded = next(self._results)
        except BaseException:
            self._results = None  # a worker died, or this was interrupted
            raise
        if loaded.failure is not None:
            try:
                loaded.failure.reraise()
            except Exception as error:  # noqa: BLE001  (raised again)
                # The traceback would keep this object in a cycle, and workers that only the collector frees take 5 s to
                # end.
                raise error.with_traceback(None) from None
        self._expected = part.following()
        return loaded

    def _start(self) -> Iterator[Loaded]:
        if not self._loader.num_workers and not self._loader.pin_memory:  # the DataLoader would only take time
            return map(self._loading.__getitem__, self._tasks)
        context = self._loader.multiprocessing_context or multiprocessing
        forked = self._loader.num_workers > 0 and context.get_start_method() == "fork"
        self._loader.worker_init_fn = partial(begin_worker, self._begin, forked)
        with no_garbage_collection():  # a forked worker must not collect garbage before `begin_worker`
            loaded: Iterator[Loaded] = iter(self._loader)
        return loaded


class _Tasks:
    """The DataLoader's sampler: an endless series of load requests, one for each global step. `begin` restarts it."""

    def __init__(self, numbers: Numbers) -> None:
        self._numbers = numbers
        self._next: Part | None = None
        self.series = 0

    def begin(self, part: Part) -> None:
        """Restart the sampler so that it next requests `part`, one rank's share of a global batch.

        This increments `series`, the number that each request carries, so that earlier requests show as outdated.
        """
        self._next = part
        self.series += 1

    def __iter__(self) -> Iterator[Task]:
        while True:
            part = self._next
            if part is None:  # no part was requested yet
                yield Task(self.series, Part(0, 0, 1), [])
                continue
            self._next = part.following()
            yield Task(self.series, part, self._numbers(part))


def _as_it_is(loaded: Loaded) -> Loaded:
    return loaded
