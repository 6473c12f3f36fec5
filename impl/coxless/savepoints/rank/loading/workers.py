"""The random state of a DataLoader's workers.

Each batch brings along the state that its worker had afterwards, a stamp. New workers begin from stamps, so no earlier
batch has to be loaded again, not even for workers that have lived through many passes. Only what has changed since the
start of a worker travels: next to nothing, if loading draws no random numbers.

A persistent worker also sends a stamp when its stream ends. That one has all that the passes have changed in its copy
of the dataset, such as the epoch that a shuffling stage counts.
"""

import itertools
import weakref
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch.utils.data import IterableDataset, get_worker_info

from coxless._internal.pytorch.loaders import EndOfStream, StreamFetcher
from coxless._internal.trees.packing import pack, unpack
from coxless.launcher.source_snapshot import WORKER_MODULES
from coxless.savepoints.adapters.datasets import Starts
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.data import WorkerContents
from coxless.savepoints.rank.loading.anatomy import END, datasets_within
from coxless.savepoints.rank.loading.sources import Generators, State, differing, is_counter, reached, set_numbers

WORKER_MODULES.append(__name__)

MOVED = "(moved)"
"""In a stamp: the path of a number that the worker has changed in its copy of the dataset. It is not restored."""
_CONTENTS = "(contents)"
_keys = itertools.count()
_receivers: weakref.WeakValueDictionary[int, Stamps] = weakref.WeakValueDictionary()


class Stamps:
    """The workers' states that arrive with their batches, kept in the training process."""

    def __init__(self, first: list[State]) -> None:
        """first: what each worker begins from."""
        self.latest = list(first)
        """Of each worker, after the last of its batches that was handed out."""
        self.turn = 0
        """The worker whose batch comes next."""
        self._arrived: list[deque[State]] = [deque() for _ in first]
        self.ends: dict[int, State] = {}
        """Of each persistent worker whose stream has ended."""
        self._key = next(_keys)
        _receivers[self._key] = self

    def hooks(self, loader: Any, *, lasting: bool, placed: bool) -> dict[str, object]:
        """Return the attributes with which a loader makes such workers.

        lasting: they read a stream in pass after pass. placed: they begin at a `state_dict` of the loader.
        """
        each = _Worker(self._key, list(self.latest), loader, lasting=lasting, placed=placed)
        return {"worker_init_fn": each.begin, "collate_fn": each.collate}

    def arrive(self, worker: int, stamp: State) -> None:
        """Note a stamp that has come in. The thread that pins memory may call this."""
        if _CONTENTS in stamp:
            self.ends[worker] = stamp | {_CONTENTS: _tree_of(*stamp[_CONTENTS])}
        else:
            self._arrived[worker].append(stamp)

    def hand_out(self) -> None:
        """Note that the loader has handed out a batch. Workers take turns, but for those whose stream has ended."""
        for _ in self.latest:
            worker, self.turn = self.turn, (self.turn + 1) % len(self.latest)
            if self._arrived[worker]:
                self.latest[worker] = self._arrived[worker].popleft()
                return

    def end_pass(self) -> None:
        """Count all that has come in as handed out."""
        self.turn = 0
        for worker, arrived in enumerate(self._arrived):
            while arrived:
                self.latest[worker] = arrived.popleft()
            self.latest[worker] = self.ends.pop(worker, self.latest[worker])


class _Worker:
    """What runs in a worker. It can be pickled if the script's two functions can."""

    def __init__(self, key: int, first: list[State], loader: Any, *, lasting: bool, placed: bool) -> None:
        self._key, self._first, self._begin, self._collate = key, first, loader.worker_init_fn, loader.collate_fn
        self._lasting, self._placed = lasting, placed
        # Chosen here, since a worker has the variables with which its fork server began.
        self._contents = extended(WorkerContents) if self._lasting else WorkerContents

    def begin(self, number: int) -> None:
        if self._begin is not None:
            self._begin(number)
        info = get_worker_info()
        assert info is not None
        self._number = number
        self._starts = Starts(reached({"": info.dataset}) if self._placed else {})
        owners = {"dataset": info.dataset, "collate": self._collate}
        own = Generators.within(owners)
        found = {} if isinstance(info.dataset, IterableDataset) else reached(owners)  # A stream is read again.
        self._owners = {name: each for name, each in found.items() if _numbers_in({name: each})}
        self._numbers = _numbers_in(self._owners)
        self._generators = Generators.of_process() | own
        self._unused = self._generators.get()
        first = self._first[number]
        if self._lasting:
            self._stamp_ends(owners, first.get(_CONTENTS))
            set_numbers(datasets_within(info.dataset), first)  # Only older releases have those.
        self._generators.set(first)

    def collate(self, samples: Any) -> Sent:
        batch = self._collate(samples)
        self._starts.forget()
        stamp = differing(self._generators.get(), self._unused)
        if moved := differing(_numbers_in(self._owners), self._numbers).keys() & self._numbers.keys():
            stamp[MOVED] = min(moved)
        return Sent(_receive, self._key, self._number, stamp, batch)

    def _stamp_ends(self, owners: dict[str, object], first: State | None) -> None:
        """It changes classes of torch, which serve only this loader in this process."""
        contents = self._contents(owners)
        if first is not None:
            contents.load_state_dict(first)
        fetcher, end, stamp = StreamFetcher, EndOfStream, State()
        original = fetcher.fetch

        def fetch_or_end(of: object, indices: object) -> Any:
            nonlocal stamp
            try:
                if indices == END:
                    raise StopIteration
                return original(of, indices)
            except StopIteration:
                stamp = differing(self._generators.get(), self._unused)
                stamp[_CONTENTS] = _without_tensors(contents.state_dict())
                stamp |= {MOVED: contents.lost} if contents.lost else {}
                raise

        fetcher.fetch = fetch_or_end
        end.__reduce__ = lambda _: (_receive_end, (self._key, self._number, stamp))


def _without_tensors(tree: State) -> tuple[str, list[tuple[Any, list[int], bytes]]]:
    """A tensor would leave the worker through shared memory, which needs the worker until it has arrived."""
    text, tensors = pack(tree)
    raw = (each.cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes() for each in tensors)
    return text, [(each.dtype, [*each.shape], data) for each, data in zip(tensors, raw, strict=True)]


def _tree_of(text: str, raw: list[tuple[Any, list[int], bytes]]) -> Any:
    """Undo `_without_tensors`."""
    tensors = [
        torch.frombuffer(bytearray(data), dtype=dtype).view(shape) if data else torch.empty(shape, dtype=dtype)
        for dtype, shape, data in raw
    ]
    return unpack(text, tensors)


def _numbers_in(owners: Mapping[str, object]) -> State:
    found = (
        (f"{name}.{key}", each) for name, one in owners.items() for key, each in getattr(one, "__dict__", {}).items()
    )
    return {path: repr(each) for path, each in found if type(each) in (int, float) and is_counter(path)}


class Sent:
    """A batch with its worker's state. It is unpickled as the bare batch, so the loader meets no other type."""

    def __init__(self, receive: Callable[..., Any], *contents: Any) -> None:
        """receive: gets the contents in the process that trains, and returns the last, which is the batch."""
        self._receive, self.contents = receive, contents

    def __reduce__(self) -> tuple[Any, ...]:
        return self._receive, self.contents


def bare(batch: Any) -> Any:
    """Return a batch without its stamp."""
    return batch.contents[-1] if isinstance(batch, Sent) else batch


def _receive(key: int, worker: int, stamp: State, batch: Any) -> Any:
    if (stamps := _receivers.get(key)) is not None:
        stamps.arrive(worker, stamp)
    return batch


def _receive_end(key: int, number: int, stamp: State) -> Any:
    return _receive(key, number, stamp, EndOfStream(number))
