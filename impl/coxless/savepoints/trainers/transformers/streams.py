"""Deals the global batches of a stream to another number of ranks."""

import functools
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

from accelerate.data_loader import DataLoaderDispatcher, IterableDatasetShard

from coxless.savepoints.rank.loading.sources import Generators


class Redealt:
    """On each rank it gives the batches that the first rank had, so a cursor resumes and checks it as that rank's.

    This rank's part of the same global batch is in `share`.
    """

    def __init__(self, loader: Any, then: int, rank: int, size: int) -> None:
        """loader: as Accelerate has prepared it for the first of `then` ranks."""
        self.base_dataloader = base = loader.base_dataloader
        self.dataset, self._length = base.dataset, functools.partial(len, loader)
        self._iterate = functools.partial(type(loader).__iter__, loader)
        self._then, self._place = then, (rank, size)
        self._dispatches = type(loader) is DataLoaderDispatcher
        self.share: Any = None
        self.weight = 1.0
        """The samples that are this rank's alone, as a multiple of the mean."""
        if self._dispatches:
            loader.state = SimpleNamespace(num_processes=then, process_index=rank, device=loader.state.device)
            loader.slice_fn = functools.partial(self._slice, loader.slice_fn)
            return
        if isinstance(shard := base.dataset, IterableDatasetShard):  # with one process it only fills the last batch
            shard.batch_size = base.batch_sampler.batch_size = base.batch_size * then
            shard.num_processes = 1
        base.collate_fn = _Collator(base.collate_fn, then, self._place)

    def __len__(self) -> int:
        return self._length()

    def __iter__(self) -> Iterator[Any]:
        for batch in self._iterate():
            if self._dispatches:
                yield batch
            else:
                first, self.share, self.weight = batch
                yield first

    def _slice(self, cut: Callable[..., Any], batch: Any, rows: slice, **_: object) -> Any:
        count, (rank, size) = rows.stop - rows.start, self._place
        own, self.weight = _share(count * self._then, rank, size)
        self.share = cut(batch, own, process_index=rank, num_processes=size)
        return cut(batch, slice(0, count), process_index=0, num_processes=self._then)


class _Collator:
    """It may run in a worker."""

    def __init__(self, collate: Callable[[list[Any]], Any], then: int, place: tuple[int, int]) -> None:
        # By the attributes of the original a cursor finds its generators again.
        vars(self).update(getattr(collate, "__dict__", {}), _collate=collate, _then=then, _place=place)

    def __call__(self, samples: list[Any]) -> tuple[Any, Any, float]:
        collate, then, place = (vars(self)[name] for name in ("_collate", "_then", "_place"))
        own, weight = _share(len(samples), *place)
        # Copies, since a collator may take entries out of its samples.
        copies = [dict(each) if isinstance(each, dict) else each for each in samples[own]]
        with (Generators.of_process(device=True) | Generators.within({"collate_fn": collate})).kept():
            share = collate(copies)
        return collate(samples[: len(samples) // then]), share, weight


def _share(samples: int, rank: int, size: int) -> tuple[slice, float]:
    """A rank for which no sample is left repeats one, with a weight of 0."""
    start, stop = samples * rank // size, samples * (rank + 1) // size
    return slice(start, max(stop, start + 1)), (stop - start) * size / samples
