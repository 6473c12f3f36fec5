"""One epoch's pass over the training loader, and how to come back to a place in it.

Accelerate's loaders read one batch ahead, and a collator may draw from the generator that dropout draws from. So a
pass is found again from two states of the generators: at its start, for the order and the workers' seeds, and before
its last fetch, for the batch that was read ahead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from accelerate.data_loader import DataLoaderDispatcher
from torch.utils.data import DataLoader, IterableDataset

from coxless.integrations.trees import GENERATORS, decode, encode
from coxless.training.elastic import generators

Skip = Callable[[Any, int], Any]
"""Makes of a loader one that leaves out its first batches."""

_REPLAYED = 2
"""Batches that are loaded again at least: the first one starts the pass, and the last one reads ahead."""


class Batches:
    """What the Trainer iterates over in place of its loader."""

    def __init__(self, loader: Any, epoch: int, skip: Skip) -> None:
        self._loader, self._epoch, self._skip = loader, epoch, skip
        self._iterator: Iterator[Any] | None = None
        self._before_last: dict[str, Any] | None = None
        self._in_this_process = not getattr(loader, "num_workers", 0)
        self.start: dict[str, Any] | None = None
        """What decides the order of this pass. It is one object for the whole pass."""
        self.skipped = 0
        """The batches that the framework's own checkpoint had behind it."""
        self.taken = 0
        """The batches after those."""

    @property
    def position(self) -> int:
        """The batches of this epoch that have been used."""
        return self.skipped + self.taken

    def __iter__(self) -> Batches:
        if self._iterator is None:
            self.start = self.starting_point()
            self._iterator = self._open(self.skipped)
        return self

    def __next__(self) -> Any:
        assert self._iterator is not None
        before = self._generators() if self._in_this_process else None
        batch = next(self._iterator)
        self._before_last = before
        self.taken += 1
        return batch

    def stop(self) -> None:
        """Give no more batches."""
        self._iterator = iter(())

    def state_dict(self) -> dict[str, Any]:
        """The place in the pass, less `start`."""
        return {"skipped": self.skipped, "taken": self.taken, "before_last": self._before_last}

    def starting_point(self) -> dict[str, Any]:
        """What would decide the order of a pass that began now."""
        samplers = [each.get_state() for each in _sampling_generators(self._loader)]
        return {"generators": self._generators(), "samplers": samplers, "workers_live": has_live_workers(self._loader)}

    def return_to(self, start: dict[str, Any]) -> None:
        """Undo all that came after `starting_point`."""
        if start["workers_live"]:
            start_workers(self._loader)
        for generator, state in zip(_sampling_generators(self._loader), start["samplers"], strict=False):
            generator.set_state(generators.own_bytes(state))
        self._restore(start["generators"])

    def resume(self, start: dict[str, Any], place: dict[str, Any], *, replay_workers: bool) -> None:
        """Go to a place from `state_dict`. The process's generators are left in no useful state."""
        self.start, self.skipped, self.taken = start, place["skipped"], place["taken"]
        self._before_last = place["before_last"]
        self.return_to(start)
        # To jump takes another loader, and later passes need this one's persistent workers to be there.
        replays = not self._in_this_process and (replay_workers or getattr(self._loader, "persistent_workers", False))
        jumps = _has_indices(self._loader) and not replays
        replayed = min(self.taken, _REPLAYED) if jumps else self.taken
        self._iterator = self._open(self.position - replayed)
        for left in range(replayed, 0, -1):
            if left == 1 and self._before_last is not None and self.taken > 1:
                self._restore(self._before_last)
            if next(self._iterator, self) is self:  # a stream that is cut otherwise for these ranks
                break

    def _open(self, skipped: int) -> Iterator[Any]:
        loader = _in_epoch(self._loader, self._epoch)
        return iter(_in_epoch(self._skip(loader, skipped), self._epoch) if skipped else loader)

    def _generators(self) -> dict[str, Any]:
        attributes = getattr(self._collator(), "__dict__", {})
        own = {name: encode(each) for name, each in attributes.items() if type(each) in GENERATORS}
        return {"shared": generators.capture(), "collator": own}

    def _restore(self, state: dict[str, Any]) -> None:
        generators.restore(state["shared"])
        collator = self._collator()
        for name, tree in state["collator"].items():
            setattr(collator, name, decode(tree, live=getattr(collator, name, None)))

    def _collator(self) -> Any:
        collator = getattr(self._loader, "collate_fn", None)
        return getattr(collator, "data_collator", collator)


def has_live_workers(loader: Any) -> bool:
    """Whether persistent workers are there already. Only the pass that starts them draws a seed for them."""
    return getattr(_unwrapped(loader), "_iterator", None) is not None


def start_workers(loader: Any) -> None:
    """Start a loader's persistent workers."""
    iter(_unwrapped(loader))


def _unwrapped(loader: Any) -> Any:
    return getattr(loader, "base_dataloader", loader)


def _has_indices(loader: Any) -> bool:
    """Whether a rank's batches can be left out without loading them."""
    if not isinstance(loader, DataLoader) or issubclass(type(loader), DataLoaderDispatcher):
        return False
    return not isinstance(loader.dataset, IterableDataset) and loader.batch_sampler is not None


def _in_epoch(loader: Any, epoch: int) -> Any:
    """As the Trainer does it."""
    for each in (loader, getattr(getattr(loader, "batch_sampler", None), "batch_sampler", None)):
        if each is not None and hasattr(each, "set_epoch"):
            each.set_epoch(epoch)
    return loader


def _sampling_generators(loader: Any) -> list[torch.Generator]:
    """Those of the loader and its samplers that go on from one epoch to the next."""
    found, holders = [], [loader, getattr(loader, "dataset", None)]
    while holders:
        holder = holders.pop()
        seeds_itself = type(holder).__name__ == "SeedableRandomSampler"
        for name in () if seeds_itself else ("generator", "synchronized_generator"):
            if isinstance(generator := getattr(holder, name, None), torch.Generator):
                found.append(generator)
        holders += [each for name in ("sampler", "batch_sampler") if (each := getattr(holder, name, None)) is not None]
    return list({id(each): each for each in found}.values())
