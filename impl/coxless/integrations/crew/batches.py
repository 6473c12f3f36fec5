"""Groups the batches of one device's DataLoader into global batches, and deals them to the ranks that take part.

A micro-batch has the same samples and random numbers whichever rank computes it. So the faults change no result, also
with dropout or a loss that looks at the whole micro-batch.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, NoReturn

import torch
from torch.utils.data import DataLoader, IterableDataset

from coxless._internal.state.dataset_fingerprint import dataset_fingerprint, may_change
from coxless.errors import RefusalError, StateMismatchError
from coxless.training.data.ahead import Ahead
from coxless.training.data.generators import generators_kept, seed_generators
from coxless.training.data.loading import Part
from coxless.training.data.sharding import seed_of
from coxless.training.state.datasets import MAY_CHANGE, note_loader

_OPTIONS = ("num_workers", "pin_memory", "prefetch_factor", "multiprocessing_context", "worker_init_fn", "timeout")


class Piece(NamedTuple):
    """A micro-batch: one batch of the script's loader."""

    batch: int
    """The number of its global batch in the epoch."""
    number: int
    """Its own number in the epoch."""
    rows: int
    data: Any


def refuse(what: str, reason: str) -> NoReturn:
    """Raise the error for something that a Trainer cannot do on a crew."""
    raise RefusalError(
        f"{what} cannot be used when survivors go on: {reason}. Or take the framework's own Trainer and strategy, and "
        "start the script with `coxless run --savepoints`"
    )


def is_indexed(loader: Any) -> bool:
    """Whether a loader can be asked for any one of its batches."""
    return (
        isinstance(loader, DataLoader)
        and not isinstance(loader.dataset, IterableDataset)
        and hasattr(loader.batch_sampler, "__len__")
    )


class _Loads:
    """A dataset whose item for (seed, indices) is the collated batch of these samples."""

    def __init__(self, loader: Any) -> None:
        self._dataset, self._collate = loader.dataset, loader.collate_fn

    def __getitem__(self, key: tuple[int, list[int]]) -> Any:
        seed, indices = key
        several = getattr(self._dataset, "__getitems__", None)
        with generators_kept():
            seed_generators(seed)
            return self._collate(several(indices) if several else [self._dataset[each] for each in indices])


def share_of(loader: Any, index: int, size: int, seed: int, limit: int | None = None) -> Iterator[tuple[int, Any]]:
    """Yield the number and the contents of the evaluation batches of rank `index`. The loader `is_indexed`."""
    with generators_kept():
        seed_generators(seed)  # a sampler that shuffles has to do so alike on all ranks
        own = list(enumerate(islice(loader.batch_sampler, limit)))[index::size]
    keys = [(seed_of(seed, number), indices) for number, indices in own]
    options = {name: getattr(loader, name) for name in _OPTIONS}
    batches = DataLoader(_Loads(loader), batch_size=None, sampler=keys, collate_fn=_unchanged, **options)
    yield from zip((number for number, _ in own), batches, strict=True)


def _unchanged(batch: Any) -> Any:
    return batch


class GlobalBatches:
    """The batches that one process would load with a batch size that is `ranks` times as large, in the same order.

    It stands in for the loader in the Trainer, which only asks for its length and attributes.
    """

    def __init__(self, loader: Any, ranks: int) -> None:
        """Raises RefusalError unless the epoch and the random generators determine the loader's batches."""
        if not is_indexed(loader):
            kind = type(loader.dataset if isinstance(loader, DataLoader) else loader).__name__
            reason = (
                "a step has to determine its samples. Give one DataLoader with a batch size and a map-style dataset"
            )
            refuse(f"this training loader of a {kind}", reason)
        self._loader, self._ranks = loader, ranks
        top = loader.batch_sampler
        self._samplers = [top, getattr(top, "sampler", None), getattr(top, "batch_sampler", None)]
        if any(getattr(each, "num_replicas", 1) > 1 for each in self._samplers):
            refuse("a sampler that takes one rank's share", "coxless deals the batches. Give a plain sampler")
        held = [torch.default_generator, *(getattr(each, "generator", None) for each in (loader, *self._samplers))]
        self._generators = list({id(each): each for each in held if isinstance(each, torch.Generator)}.values())
        self.seed, self.epoch = torch.initial_seed(), 0
        self._start = [each.get_state() for each in self._generators]  # as the unmodified Trainer begins this epoch
        self.evaluations = 0
        """The passes over evaluation loaders in this epoch. Each draws a number, and so changes the next order."""
        self._order: list[list[int]] | None = None
        self._ahead: Ahead | None = None
        if (order := self._drawn()[0]) != self._drawn()[0]:
            reason = "it gives another order each time. Let it draw from torch's generator, or seed it in set_epoch()"
            refuse(f"the {type(self._samplers[1] or top).__name__} of the training loader", reason)
        self._length = len(order) // ranks if getattr(top, "drop_last", False) else -(-len(order) // ranks)
        self._size = max(map(len, order), default=0) * ranks
        if not self._length:
            raise RefusalError(f"the training loader has {len(order)} batches: too few for a batch of {ranks} ranks")
        self.samples = f"{len(loader.dataset)} samples in batches of {self._size}"
        """A description of the data, which the ranks and a checkpoint have to share."""
        self.samples += f", fingerprint {fingerprint}" if (fingerprint := dataset_fingerprint(loader.dataset)) else ""
        self.samples += MAY_CHANGE * may_change(loader.dataset)
        note_loader(self, self.samples)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        """For a callback that looks at some samples: the batches of the script's own loader."""
        yield from self._loader

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    @contextmanager
    def _own_generators(self) -> Iterator[None]:
        with generators_kept():
            seed_generators(seed_of(self.seed, "order", self.epoch))  # those of Python and numpy
            for generator, state in zip(self._generators, self._start, strict=True):
                generator.set_state(state)
            yield

    def _drawn(self) -> tuple[list[list[int]], list[torch.Tensor]]:
        """Return this epoch's micro-batches, and the generators' states for the next epoch."""
        for sampler in self._samplers:
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(self.epoch)  # type: ignore[union-attr]
        seed = partial(torch.empty((), dtype=torch.int64, device="cpu").random_, generator=None)
        with self._own_generators():
            if self.epoch == 0 or not self._loader.persistent_workers:
                seed(generator=self._loader.generator)  # a DataLoader's iterator draws this for its workers
            order = [list(each) for each in self._loader.batch_sampler]
            for _ in range(self.evaluations):
                seed()
            return order, [each.get_state() for each in self._generators]

    def next_epoch(self) -> None:
        """Go on to the order of the next epoch."""
        self._start = self._drawn()[1]
        self.epoch, self.evaluations, self._order = self.epoch + 1, 0, None
        if not self._loader.persistent_workers:  # new workers see what a callback has changed in the dataset
            self._ahead = None

    def pieces(self, batch: int, index: int, size: int) -> list[Piece]:
        """Load the micro-batches of rank `index` in a global batch.

        A rank without any gets the first one with 0 rows, since a Trainer's hooks want to see a batch.
        """
        if self._order is None:
            self._order = self._drawn()[0]
        if self._ahead is None:
            options = {name: getattr(self._loader, name) for name in _OPTIONS}
            self._ahead = Ahead(_Loads(self._loader), self._keys, seed=self.seed, collate_fn=list, **options)
        part = Part(self.epoch * (self._length + 1) + batch, index, size)  # no prefetch runs into the next epoch
        loaded, own = self._ahead.load(part).batch, self._dealt(batch, index, size)
        if not own:
            return [Piece(batch, batch * self._ranks, 0, loaded[0])]
        return [Piece(batch, each, len(self._order[each]), data) for each, data in zip(own, loaded, strict=True)]

    def _dealt(self, batch: int, index: int, size: int) -> list[int]:
        numbers = range(len(self._order or ()))[batch * self._ranks : (batch + 1) * self._ranks]
        return [each for each in numbers if each % size == index]

    def _keys(self, part: Part) -> list[Any]:
        epoch, batch = divmod(part.position, self._length + 1)
        if epoch != self.epoch or batch >= self._length or self._order is None:
            return []
        numbers = self._dealt(batch, part.participant, part.size) or [batch * self._ranks]
        return [(seed_of(self.seed, "load", epoch, each), self._order[each]) for each in numbers]

    def progress(self) -> dict[str, Any]:
        """Return what determines this epoch's order and the next. Lightning would save a `state_dict` in its files."""
        counts = {"epoch": self.epoch, "evaluations": self.evaluations, "size": self._size}
        return {"seed": self.seed, "generators": self._start, **counts}

    def restore(self, state: dict[str, Any]) -> None:
        """Load a `progress`. Raises StateMismatchError if its global batches have another size."""
        if state["size"] != self._size:
            raise StateMismatchError(
                f"the training has global batches of {state['size']} samples, and here they have {self._size}: let "
                "the batch size of a device times the number of ranks stay the same, or give another checkpoint folder"
            )
        start = [each.cpu() for each in state["generators"]]
        is_same = all(map(torch.equal, start, self._start, strict=True))
        if not is_same or (state["epoch"], state["seed"]) != (self.epoch, self.seed):
            self._order = None
        self.seed, self.epoch, self.evaluations = state["seed"], state["epoch"], state["evaluations"]
        self._start = start
