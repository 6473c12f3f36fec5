"""Leads the Trainer's passes over its training loader through the engine's feeds."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from itertools import islice
from typing import Any

from torch.utils.data import IterableDataset

from coxless._internal.introspection.frames import stack
from coxless._internal.patching import replaced
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.callers import Callers
from coxless.savepoints.rank.loops.feeds import Feed, Opened
from coxless.savepoints.rank.marked import MarkedLoop
from coxless.savepoints.trainers.samplers import agree_on_order
from coxless.savepoints.trainers.transformers.streams import Redealt


class Batches:
    """One pass. It loads nothing before its first batch, if it is the one that is going to be resumed."""

    def __init__(self, marked: MarkedLoop, feed: Feed, opened: Opened) -> None:
        self._marked, self.loop = marked, (feed, opened)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        feed, opened = self.loop
        batch = feed.next(opened)
        if isinstance(feed.loader, Redealt):
            self._marked.got_batch(feed.name, opened.consumed - 1, batch := feed.loader.share)
        return batch

    def weight(self) -> float:
        """The samples of the latest batch that are this rank's alone, as a multiple of the mean over the ranks."""
        feed, opened = self.loop
        if isinstance(feed.loader, Redealt):
            return feed.loader.weight
        return 1.0 if feed.cursor.resplit is None else feed.cursor.resplit.share_of(opened.consumed - 1)[1]

    @property
    def has_ended(self) -> bool:
        """Whether it has given batches, and then run out."""
        _, opened = self.loop
        return opened.consumed > 0 and not opened.is_open

    def left(self) -> int:
        """How many batches it has yet to give, if the loader tells."""
        feed, opened = self.loop
        length = feed.cursor.batches()["length"]
        is_stream = isinstance(getattr(feed.loader, "dataset", feed.loader), IterableDataset)
        return sys.maxsize if length is None or is_stream else int(length) - opened.consumed


def through(loop: MarkedLoop, feeds: Mapping[int, Feed], kind: Any) -> AbstractContextManager[None]:
    """Within it, `iter` of a loader of this class returns `Batches`, if there is a feed for its id."""
    original = kind.__iter__

    def iterate(loader: Any) -> Any:
        if (feed := feeds.get(id(loader))) is None:
            return original(loader)
        if loop.resumed is None:
            agree_on_order(loader, feed.cursor)
        frame = next(islice(stack(), 1, None))
        is_for = bool(extended(Callers)().begins_for(frame))
        return Batches(loop, feed, feed.open(frame, lazily=loop.resumed is not None, is_for=is_for))

    return replaced(kind, "__iter__", iterate)
