"""What a loader is made of. All that is known of the loaders of other libraries is here."""

import copy
import inspect
import itertools
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
    WeightedRandomSampler,
)

from coxless._internal.pytorch import loaders
from coxless._internal.pytorch.loaders import ITERATOR
from coxless._internal.trees.packing import pack
from coxless.savepoints._internal.introspection.kinds import Kind, kind_of
from coxless.savepoints._internal.introspection.libraries import is_framework
from coxless.savepoints.adapters import datasets
from coxless.savepoints.rank.loading.sources import reached

_DEEPEST = 8
_OF_TORCH = (BatchSampler, DistributedSampler, RandomSampler, SequentialSampler, WeightedRandomSampler)
_WRAPPERS = {
    ("timm.data.loader", "PrefetchLoader"): ("loader", True),
    ("lightning.fabric.wrappers", "_FabricDataLoader"): ("_dataloader", False),
    ("lightning_fabric.wrappers", "_FabricDataLoader"): ("_dataloader", False),
}
"""Those that make each item of one batch alone, so that a pass can begin anywhere: where each has its loader, and
whether it looks ahead. Nothing but its code tells that of a wrapper."""
END = "the pass is over"
"""In place of the indices of a batch: a worker is to act as if its stream had ended."""


def is_loader(candidate: object) -> bool:
    """Return whether this is a DataLoader of any library, a sampler, an IterableDataset or a wrapper."""
    return isinstance(candidate, DataLoader | Sampler | IterableDataset) or is_wrapper(candidate)


def is_wrapper(candidate: object) -> bool:
    """Return whether this is another object that gives batches, such as a prefetcher, and does not save itself."""
    kind = type(candidate)
    if issubclass(kind, DataLoader | Sampler | IterableDataset | Mapping | Sequence | Set):
        return False
    iterates = hasattr(kind, "__iter__") or hasattr(kind, "__next__")
    return iterates and kind_of(kind) is Kind.OBJECT and not hasattr(kind, "load_state_dict")


class Anatomy:
    """The parts of one loader."""

    def __init__(self, loader: Iterable[Any]) -> None:
        """Raises RuntimeError if torch's DataLoader lacks a private attribute that is needed."""
        self.loader = loader
        known = next((facts for name, facts in _WRAPPERS.items() if _iterates_as(loader, _class(*name))), None)
        inner = getattr(loader, "__dict__", {}).get(known[0] if known else "base_dataloader", loader)
        if known and not _is_plain(inner):
            known, inner = None, loader
        self.base: Any = inner if isinstance(inner, DataLoader) else None
        """The DataLoader that does the loading, if there is one."""
        self.wraps = is_wrapper(loader)
        self.is_opaque = self.wraps and not known
        """Whether it is a wrapper of which nothing is known."""
        if self.base is not None:
            loaders.check_loader(self.base)
        self.dataset: Any = loader if isinstance(loader, IterableDataset) else getattr(self.base, "dataset", None)
        self.stream = isinstance(self.dataset, IterableDataset)
        self.workers: int = getattr(self.base, "num_workers", 0)
        self.persistent = bool(self.workers and getattr(self.base, "persistent_workers", False))
        self.slot = "sampler" if getattr(self.base, "batch_sampler", None) is None else "batch_sampler"
        """The attribute of `base` that gives the indices of one batch after the other."""
        self.samplers = _chain(loader if self.base is None else getattr(self.base, self.slot))
        """That sampler, the one that it wraps, and so on."""
        shard = _class("accelerate.data_loader", "DataLoaderShard")
        prepared = _iterates_as(loader, shard) and not getattr(loader, "skip_batches", 0)
        self.is_lazy = bool(prepared or known)
        """Whether the iterator of `base` is made when the first batch is asked for."""
        self.looks_ahead = known[1] if known else prepared
        """Whether a batch is loaded before the one ahead of it is handed out."""
        self.transparent = _is_plain(self.base) and (inner is loader or self.is_lazy)
        """Whether the batches of `base` come out one for one. An `__iter__` of the user's can do anything."""
        stateful = _is_stateful(loader) and self.stream and hasattr(self.dataset, "state_dict")
        self.saves_itself = stateful and not self.persistent  # Such workers would keep what they have loaded.
        """Whether `state_dict` of the loader claims to tell the place in a stream."""
        own = getattr(loader, "__dict__", {})
        dispatcher = _iterates_as(loader, _class("accelerate.data_loader", "DataLoaderDispatcher"))
        self.dispatches = dispatcher and _is_plain(self.base) and not (own["skip_batches"] or own.get("submesh_tp"))
        """Whether the first rank loads the batches of all."""
        self.gathers: int = own["state"].num_processes if self.dispatches and not own["split_batches"] else 1
        """The batches of `base` that make one of the loader."""
        self.reads = not (self.dispatches and own["state"].process_index)
        """Whether this rank's batches come from its own dataset."""
        is_known = self.transparent or self.dispatches or self.dataset is loader
        self.seeks = is_known and datasets.is_seekable(unsharded(self.dataset))
        """Whether a pass can go on at a bookmark."""
        synchronizes = self.dispatches or (prepared and own.get("rng_types"))
        self.is_collective = bool(synchronizes and self.seeks and torch.distributed.is_initialized())
        """Whether the ranks have to agree on that."""
        held = [*datasets_within(self.dataset).values(), *(self.within() if self.is_opaque else ())]
        self.streams = [each for each in held if isinstance(each, IterableDataset)] if self.stream or self.wraps else []
        """The iterable datasets that it reads."""

    @property
    def replays(self) -> bool:
        """Whether the user lets a resume read a stream's whole pass again, if nothing else is exact."""
        return all(inspect.getattr_static(each, "coxless_replay", True) for each in self.streams)

    def within(self) -> list[Any]:
        """Return what a wrapper or a pipeline holds, such as its DataLoaders."""
        return list(reached({"": self.loader}).values())[1:] if self.base is None or self.wraps else []

    def has_thread(self, before: Iterable[threading.Thread]) -> bool:
        """Return whether a thread of the script's loads ahead. before: the threads when the pass began."""
        if self.transparent or self.dispatches or isinstance(self.loader, IterableDataset):
            return False
        held = [self.loader, *self.within()]
        threads = {*threading.enumerate()} - {*before} | {each for each in held if isinstance(each, threading.Thread)}
        homes = [str(getattr(getattr(each, "_target", None) or type(each), "__module__", "")) for each in threads]
        own = any(
            not is_framework({"__name__": home}) or home.startswith(("concurrent", "threading")) for home in homes
        )
        return own or any(isinstance(each, ThreadPoolExecutor) for each in held)

    @property
    def in_flight(self) -> int:
        """The most batches whose indices are drawn and that are not handed out yet."""
        return int(self.workers and self.workers * self.base.prefetch_factor) + self.looks_ahead

    @property
    def draws_at_once(self) -> bool:
        """Whether the samplers are known to need the global generators for the first batch only."""
        return all(
            type(sampler) in _OF_TORCH and getattr(sampler, "generator", None) is not torch.default_generator
            for sampler in self.samplers
        )

    @property
    def is_sampled_by_torch(self) -> bool:
        """Whether all samplers are torch's own, which take only the length of the dataset."""
        return all(type(sampler) in _OF_TORCH for sampler in self.samplers)

    @property
    def kept_iterator(self) -> Any:
        """The iterator that the next pass will use again, with its workers; None if it makes a new one."""
        reused = self.persistent or getattr(self.base, "_initial_iter_for_state_dict", False)
        return getattr(self.base, ITERATOR) if reused else None

    def place(self) -> dict[str, Any] | None:
        """Return the `state_dict` of a loader that saves itself; None if that would not lead back here."""
        place: dict[str, Any] = self.base.state_dict()
        states = place.get("_snapshot", {}).get("_worker_snapshots", {}).values()
        # torchdata begins a worker anew whose stream had ended.
        ended = any((state.get("fetcher_state") or {}).get("fetcher_ended") for state in states)
        if ended or place.get("_steps_since_snapshot"):
            return None
        try:
            pack(place)
        except TypeError:
            return None
        return copy.deepcopy(place)

    def forget_loaded_place(self) -> None:
        """Drop the place that the script has given a StatefulDataLoader from a checkpoint of its own."""
        if getattr(self.base, "next_iter_state", None) is not None:
            self.base.next_iter_state = None

    def end_streams(self) -> None:
        """Have the persistent workers end their streams, after the batches that they were asked for."""
        loaders.replace_indices(getattr(self.base, ITERATOR), itertools.repeat(END))

    def end_workers(self, iterator: object = None) -> None:
        """End the workers of this iterator, and those that the loader keeps."""
        loaders.end_workers(iterator)
        loaders.end_workers(getattr(self.base, ITERATOR, None))
        if self.base is not None:
            setattr(self.base, ITERATOR, None)
            if hasattr(self.base, "_initial_iter_for_state_dict"):
                self.base._initial_iter_for_state_dict = False

    def put(self, **attributes: object) -> None:
        """Set attributes of `base`, also those that it protects."""
        vars(self.base).update(attributes)

    @contextmanager
    def replaced(self, attributes: dict[str, object]) -> Iterator[None]:
        """Give `base` other attributes while it makes an iterator. The script never sees them."""
        before = {name: getattr(self.base, name) for name in attributes}
        self.put(**attributes)
        try:
            yield
        finally:
            self.put(**before)


def unsharded(dataset: Any) -> Any:
    """Return the stream of which Accelerate gives each rank a part, or else the dataset itself."""
    is_shard = type(dataset) is _class("accelerate.data_loader", "IterableDatasetShard")
    return dataset.dataset if is_shard else dataset


def _is_stateful(loader: object) -> bool:
    return _iterates_as(loader, _class("torchdata.stateful_dataloader", "StatefulDataLoader"))


def _is_plain(loader: object) -> bool:
    return _is_stateful(loader) or _iterates_as(loader, DataLoader)


def _class(module: str, name: str) -> type | None:
    return getattr(sys.modules.get(module), name, None)


def _iterates_as(loader: object, kind: type | None) -> bool:
    return kind is not None and getattr(type(loader), "__iter__", None) is getattr(kind, "__iter__", False)


def inner_sampler(sampler: object) -> str | None:
    """Return the name of the attribute that holds the sampler which this one wraps."""
    attributes = getattr(sampler, "__dict__", {})
    return next((name for name in ("batch_sampler", "sampler") if attributes.get(name) is not None), None)


def datasets_within(dataset: object) -> dict[str, object]:
    """Return a dataset and those that it wraps, by the names that they have in a state."""
    found: dict[str, object] = {}
    while dataset is not None and len(found) < _DEEPEST:
        found[f"dataset{len(found)}"], dataset = dataset, getattr(dataset, "__dict__", {}).get("dataset")
    return found


def loaders_within(parts: Anatomy) -> dict[str, object]:
    """Return the loaders, samplers and streams that an unknown wrapper or a stream holds, by names without a dot."""
    held = reached({"within": parts.loader}) if parts.base is None or parts.stream else {}
    return {
        path.replace(".", "/"): each
        for path, each in held.items()
        if each is not parts.loader and (is_loader(each) or hasattr(type(each), "set_epoch"))
    }


def _chain(sampler: object) -> list[Any]:
    chain = [sampler]
    while (name := inner_sampler(chain[-1])) and len(chain) < _DEEPEST:
        chain.append(getattr(chain[-1], name))
    return chain
