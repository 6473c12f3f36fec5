"""The code that runs in a DataLoader worker: it loads and collates a rank's part of each batch."""

from collections.abc import Callable
from multiprocessing.sharedctypes import RawValue
from typing import Any, NamedTuple

import torch
from torch.utils.data import Dataset, TensorDataset, default_collate, get_worker_info

from coxless._internal.pytorch.loaders import ExceptionWrapper
from coxless.training.data.generators import generators_kept, seed_generators
from coxless.training.data.repeatable import batch_digest
from coxless.training.data.sharding import seed_of
from coxless.training.data.streams import NumberedStream


class Part(NamedTuple):
    """Names one rank's share of a global batch: the global step, the rank's index, and the number of ranks."""

    position: int
    participant: int
    size: int

    def following(self) -> Part:
        """Returns the `Part` of the next global step, with the same rank index and number of ranks."""
        return Part(self.position + 1, self.participant, self.size)


class Task(NamedTuple):
    """A request to a DataLoader worker: load the dataset indices `numbers`, which make up `part` of a global batch.

    `series` rises whenever prefetching restarts, so that outdated requests can be skipped.
    """

    series: int
    part: Part
    numbers: list[int]


class Loaded(NamedTuple):
    """A worker's result for a `Task`: the collated batch, or the exception that the dataset raised."""

    series: int
    batch: Any = None
    failure: ExceptionWrapper | None = None
    length: int = 0
    """The number of samples in an IterableDataset, once it has been read to its end; otherwise 0."""
    stream_checksum: int = 0
    """The checksum of the whole global batch, for an IterableDataset."""
    batch_digest: int = 0
    """The checksum of `batch`, which a worker computes so that the rank need not. With 0, a retry loads again."""


class _Outdated(Exception):
    """Cancels the loading of a batch that was requested before prefetching restarted."""


class Loading(Dataset[Any]):  # type: ignore[misc]  # torch's types are not followed
    """A dataset wrapper that is indexed by a `Task`, so that the DataLoader loads a whole part as one item.

    Each task has a series number. A new series begins when the ranks change, and the tasks of the old one are skipped,
    even in the middle of a part.
    """

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any], seed: int) -> None:
        self.dataset = dataset
        self._collate = collate
        self._seed = seed
        self._series = RawValue("q", 0)  # shared with the workers

    def begin(self, series: int) -> None:
        """Set the number that current load requests carry, in memory that the DataLoader's workers share.

        A worker abandons a request with another `series` before its next sample. A dataset that is read a batch at a
        time, as by `__getitems__`, still completes it.
        """
        self._series.value = series

    def __getitem__(self, task: Task) -> Loaded:
        if not task.numbers:
            return Loaded(task.series)
        if type(self.dataset) is TensorDataset and self._collate is default_collate:
            # No code of the user's runs, so nothing has to be seeded, and all rows can be taken at once.
            rows = torch.tensor(task.numbers, device="cpu")
            return Loaded(task.series, [tensor[rows].contiguous() for tensor in self.dataset.tensors])
        worker = get_worker_info()
        if worker is None:
            with generators_kept():
                return self._loaded(task)
        try:
            return self._loaded(task)
        except _Outdated:
            return Loaded(task.series)
        except Exception as error:  # noqa: BLE001  (raised again in the rank, if it still waits for this part)
            cause = str(error).partition("\n")[0]
            where = f"in DataLoader worker process {worker.id}, at position {task.part.position}: {cause}"
            return Loaded(task.series, failure=ExceptionWrapper(where=where))

    def _loaded(self, task: Task) -> Loaded:
        length = checksum = 0
        if isinstance(self.dataset, NumberedStream):
            checksum = self.dataset.batch(task.part.position)[1]
            length = self.dataset.length
        seed_generators(seed_of(self._seed, "load", task.part.position, task.part.participant))
        several = getattr(self.dataset, "__getitems__", None)  # torch's protocol for batched reads
        batch = self._collate(several(task.numbers) if several else self._samples(task))
        return Loaded(task.series, batch, length=length, stream_checksum=checksum, batch_digest=batch_digest(batch))

    def _samples(self, task: Task) -> list[Any]:
        dataset, current, series, samples = self.dataset, self._series, task.series, []
        number = None
        try:
            for number in task.numbers:
                if current.value != series:
                    raise _Outdated
                samples.append(dataset[number])
        except Exception as error:
            error.add_note(f"This was sample {number} of the dataset.")
            if isinstance(error, StopIteration):  # it would silently end a `map` over the steps
                raise RuntimeError(f"the dataset raised StopIteration for sample {number}") from error
            raise
        return samples
