"""The samples of a training, divided among the ranks that take part now."""

import logging
import weakref
import zlib
from array import array
from collections.abc import Callable, Iterator, Sized
from typing import Any

import torch
from torch.utils.data import Dataset

from coxless._internal.introspection.heap import referrers
from coxless._internal.state.dataset_fingerprint import dataset_fingerprint
from coxless.training.data.ahead import Ahead
from coxless.training.data.loading import Part
from coxless_deprecated.distributed.epochs import Epochs
from coxless_deprecated.distributed.process_group import get_rank, get_world_size

logger = logging.getLogger("coxless.distributed")

_MISCOUNTED = (
    "after a fault, enumerate(loader) gives the number %d to batch %d of this epoch. If that number decides when an "
    "average of the weights is updated, the average is now wrong on this rank: use loader.number"
)


class DistributedSampler:
    """Gives this rank its part of the samples, in the order of torch's DistributedSampler. No sample comes twice."""

    def __init__(self, dataset: Sized, *, shuffle: bool = True, seed: int = 0) -> None:
        """Prepare the order of the samples.

        Args:
            dataset: Its length is what counts.
            shuffle: Whether each epoch has a random order of its own.
            seed: Of the random order, and of what the dataset of a `TrainingLoader` draws; the same on all ranks.
        """
        self._samples, self._shuffle, self.seed, self.epoch = len(dataset), shuffle, seed, 0

    def set_epoch(self, epoch: int) -> None:
        """Choose the random order of an epoch. Without this call, all epochs have the same one."""
        self.epoch = epoch

    def describe(self) -> str:
        """Say in which order the samples come."""
        order = f"in random order, seed {self.seed}" if self._shuffle else "in their order"
        return f"{self._samples} samples {order}"

    def order(self) -> list[int]:
        """The samples of all ranks together. Override it for another order: the same on all ranks, of one length."""
        if not self._shuffle:
            return list(range(self._samples))
        generator = torch.Generator().manual_seed(self.seed + self.epoch)
        return list(torch.randperm(self._samples, generator=generator).tolist())

    def __iter__(self) -> Iterator[int]:
        return iter(self.order()[get_rank() :: get_world_size()])

    def __len__(self) -> int:
        return len(range(get_rank(), self._samples, get_world_size()))


class TrainingLoader:
    """Loads the batches of a training in workers, and gives this rank its part of each.

    A batch has as many samples with any number of ranks. The loader gives only those batches of the epoch that are not
    in the model yet. When an update was dropped because a rank died, its batches come again.

    As in torch's DataLoader, each epoch has new workers, which see the dataset as it is then.
    """

    def __init__(
        self,
        dataset: Dataset[Any],
        batch_size: int,
        *,
        sampler: DistributedSampler,
        drop_last: bool = False,
        persistent_workers: bool = False,
        **options: Any,
    ) -> None:
        """Prepare the loading.

        Args:
            dataset: A dataset with a length, whose samples have numbers.
            batch_size: The samples of all ranks together.
            sampler: Gives the order of the samples.
            drop_last: Whether to leave out the last batch of an epoch if it is smaller.
            persistent_workers: Whether the workers of the first epoch stay, with the dataset as it was then.
            options: For torch's DataLoader, such as `num_workers`, `collate_fn`, `pin_memory`.

        Raises:
            TypeError: The sampler is of another kind or has its own `__iter__`, or an option chooses the samples.
            ValueError: There are not enough samples for a batch, or `batch_size` is below 1.
        """
        if not isinstance(sampler, DistributedSampler):
            raise TypeError(
                f"a {type(sampler).__module__}.{type(sampler).__name__} does not know which ranks take part: take "
                "coxless.distributed.DistributedSampler"
            )
        if type(sampler).__iter__ is not DistributedSampler.__iter__:
            raise TypeError(
                f"{type(sampler).__name__} has an __iter__ of its own, which gives the samples of one rank, and the "
                "loader divides each batch among those that take part: override order() instead, and return the "
                "samples of all ranks together"
            )
        if batch_size < 1:
            raise ValueError(f"batch_size is {batch_size}: a batch has at least 1 sample, of all ranks together")
        if not options.get("shuffle"):  # torch allows shuffle=False beside a sampler
            options.pop("shuffle", None)
        samples = self._samples = len(sampler.order())
        self._fingerprint = dataset_fingerprint(dataset)
        self.dataset, self.sampler = dataset, sampler
        self._batch_size, self._persistent = batch_size, persistent_workers
        self._batches = samples // batch_size if drop_last else -(-samples // batch_size)
        if self._batches < 1:
            raise ValueError(f"{samples} samples are not enough for a batch of {batch_size}")
        self._epochs: Epochs | None = None
        self._given: int | None = None  # batches, in the present loop
        self._order: list[int] = []
        self.number = 0
        """Of the present batch in its epoch, from 0. Unlike the count of `enumerate`, no fault changes it."""
        self._first = 0  # the position of the first batch in this order
        self._ahead = Ahead(dataset, self._samples_of, seed=sampler.seed, **options)

    def __len__(self) -> int:
        """The number of batches of an epoch; in a loop over them, the number that this loop gives.

        This differs on a rank that comes back in the middle of an epoch, and after an update that was dropped.
        """
        return self._batches if self._given is None or self._epochs is None else self._given + self._epochs.left

    def describe(self) -> str:
        """Say what is loaded. It has to be the same on all ranks, since they count in batches."""
        return f"{self._batches} batches of {self._batch_size} out of {self.sampler.describe()}"

    def begin(self, epochs: Epochs) -> None:
        """Follow these epochs from now on."""
        self._epochs = epochs

    def __iter__(self) -> Iterator[Any]:
        batches = self._loop(lambda: any(type(each) is enumerate for each in referrers(weak(), enumerate)))
        weak = weakref.ref(batches)
        return batches

    def _loop(self, is_enumerated: Callable[[], bool]) -> Iterator[Any]:
        epochs = self._epochs
        if epochs is None:
            raise RuntimeError("this loader needs a training: `for epoch in model.epochs(start, stop, loader)`")
        epochs.begin_loop()
        self._order, self._given = list(self.sampler.order()), 0
        if len(self._order) != self._samples:
            raise ValueError(
                f"the sampler gives {len(self._order)} samples in this epoch, and gave {self._samples} at first: the "
                "ranks count in batches, so let order() return as many each time"
            )
        digest = zlib.crc32(array("q", self._order))
        shuffled = f"set_epoch({self.sampler.epoch}), fingerprint {digest:08x}{self._fingerprint}"
        looks = epochs.has_average  # the ranks compare weights, hyperparameters and kept values, but not that
        try:
            while (part := epochs.take(shuffled)) is not None:
                self._first = part.position - part.position % (self._batches + 1)
                self.number = part.position - self._first
                if looks and self.number != self._given:
                    looks = False  # it takes a walk through all objects
                    if is_enumerated():
                        logger.warning(_MISCOUNTED, self._given, self.number)
                whole = self._batch(part)
                epochs.weigh(len(whole[part.participant :: part.size]), len(whole))
                self._given += 1
                yield self._ahead.load(part)
        finally:
            self._given = None
            if not self._persistent:
                self._ahead.stop()

    def _batch(self, part: Part) -> list[int]:
        """The samples of all ranks; none for what is no batch of this epoch."""
        number = part.position - self._first
        first = number * self._batch_size
        return self._order[first : first + self._batch_size] if number < self._batches else []

    def _samples_of(self, part: Part) -> list[int]:
        whole = self._batch(part)
        # A rank for which there is none gets one that does not count, so that its loop needs no special case.
        return whole[part.participant :: part.size] or whole[:1]
