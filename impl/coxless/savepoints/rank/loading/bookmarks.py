"""The latest place from which a pass over a seekable stream can go on.

Each reader makes a bookmark at the same numbers of its batches. Workers take turns, so the bookmarks with one number
are a place of the loader. A resume reads on from there, and trusts it only if it arrives at the same next bookmarks.

Patches:
    - torch's `_IterableDatasetFetcher.__init__`, in the workers of a tracked stream, and in the rank while the iterator
      is made: a stream of `datasets` resumes near its place.
"""

import itertools
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from torch.utils.data import get_worker_info

from coxless._internal.patching import replaced
from coxless._internal.pytorch.loaders import StreamFetcher
from coxless.savepoints.rank.loading.anatomy import Anatomy
from coxless.savepoints.rank.loading.readers import ENDED, Plan, Reader, Report, Seeker, reader_of
from coxless.savepoints.rank.loading.sources import State
from coxless.savepoints.rank.loading.tape import digest
from coxless.savepoints.rank.loading.workers import Sent

CHECKED = 100
"""The fewest batches after a place that a resume reads and compares before it trusts that."""
_keys = itertools.count()
_receivers: weakref.WeakValueDictionary[int, Bookmarks] = weakref.WeakValueDictionary()


class Bookmarks:
    """The reports of one set of readers, in the process that trains. Batches are those of the innermost loader."""

    def __init__(self, parts: Anatomy, *, seeks: bool) -> None:
        """seeks: False only times the workers."""
        self._parts, self._readers, self.seeks = parts, parts.workers or 1, seeks
        every = parts.gathers * max(-(-CHECKED // (parts.gathers * self._readers)), 2)
        ahead = parts.gathers * (parts.looks_ahead or parts.dispatches) * (not parts.workers)
        self._plan, self._key = Plan(every * seeks, ahead), next(_keys)
        self._arrived: deque[tuple[int, Report]] = deque()
        """The thread that pins memory may add to it."""
        _receivers[self._key] = self
        self.begin(None)

    def begin(self, place: State | None) -> None:
        """Begin a pass, at a `place` or at the start."""
        self.place = self._resumed = place
        self._unchecked: State | None = None
        """A later place, until each reader has looked at its functions."""
        self.has_arrived = self.is_proven = False
        """Whether as many batches as before have followed the resumed place, and whether they were the same."""
        self.reports = [Report()] * self._readers
        self._bookmarks: list[dict[int, State]] = [{} for _ in self.reports]
        self._passed = place["number"] if place else 0
        """The number of the latest bookmarks that the script has passed."""
        for reader, bookmark in enumerate(place["bookmarks"] if place else ()):
            assert place is not None
            batches, chain, _ = place["proof"][reader]
            self.reports[reader] = Report(self._passed) if bookmark else Report(batches, chain=chain)

    def hooks(self, begin: Callable[[int], None] | None) -> dict[str, object]:
        """Return the attributes with which a loader makes such workers. begin: its `worker_init_fn`."""
        return {"worker_init_fn": partial(_begin_worker, begin, self._attachment())}

    def reading(self) -> AbstractContextManager[None]:
        """Within the block, a loader without workers makes its iterator."""
        if self._parts.workers or not self.seeks:
            return nullcontext()
        return replaced(StreamFetcher, "__init__", self._attachment().constructor(self._parts.dataset, None))

    def rows(self) -> Iterator[Any]:
        """Yield the rows of a stream that has no loader."""
        dataset = self._parts.dataset
        reader = Seeker(dataset, None, self._plan, self._attachment().starts[0])
        while True:
            try:
                row = reader.fetch(partial(next, reader))
            except StopIteration:
                return
            yield _receive(self._key, 0, reader.report, row)

    def advance(self, batches: int) -> None:
        """Note that the script has got so many batches."""
        while self._arrived:
            reader, report = self._arrived.popleft()
            self.reports[reader] = report
            if report.batches == 1:  # what a persistent worker has sent before belongs to an abandoned pass
                self._bookmarks[reader].clear()
            if report.bookmark:
                self._bookmarks[reader][report.bookmark["batches"]] = report.bookmark
        # A bookmark comes with the batch after it. Only a later batch shows that no reader still owes one.
        while self.seeks and self._before((number := self._passed + self._plan.every) + 1) < batches:
            if not any(number in each for each in self._bookmarks):
                return
            self._pass(number)

    @property
    def obstacle(self) -> str:
        """Return why no later position for a resume can be recorded, as a clause for a message."""
        return max(each.obstacle for each in self.reports)

    def _before(self, number: int) -> int:
        return sum(min(number, each.batches) for each in self.reports)

    def _pass(self, number: int) -> None:
        proof = list(map(partial(self._proof, number), self._bookmarks, self.reports, strict=False))
        earlier, self._passed = self._passed, number
        if self._resumed and earlier == self._resumed["number"]:
            self.has_arrived = [each[0] for each in proof] == [each[0] for each in self._resumed["proof"]]
            self.is_proven = proof == self._resumed["proof"]
            return
        bookmarks = [each.pop(earlier, ENDED) for each in self._bookmarks]
        is_whole = all(each or report.batches <= earlier for each, report in zip(bookmarks, self.reports, strict=True))
        if earlier and is_whole and self._unchecked is None:
            self._unchecked = {
                "number": earlier,
                "batches": self._before(earlier),
                "bookmarks": bookmarks,
                "proof": proof,
            }
        if place := self._unchecked:
            living = itertools.compress(self.reports, place["bookmarks"])
            if all(each.stateless >= place["number"] for each in living) or not self._parts.replays:
                self.place, self._unchecked = place, None
            elif any(each.stateless < place["number"] < each.batches <= number for each in self.reports):
                self._unchecked = None  # that reader has ended

    def _proof(self, number: int, bookmarks: dict[int, State], report: Report) -> list[int]:
        if (bookmark := bookmarks.get(number)) is None:
            return [report.batches, report.chain, 0]
        # Without workers, the savepoint has the generators.
        return [number, bookmark["chain"], digest(bookmark["generators"]) if self._parts.workers else 0]

    def _attachment(self) -> _Attachment:
        starts = self._resumed["bookmarks"] if self._resumed else [None] * self._readers
        return _Attachment(self._key, self._plan, getattr(self._parts.base, "collate_fn", None), list(starts))


class _Attachment:
    """Gives each pass of torch's fetcher a reader. It can be pickled if the collate function can."""

    def __init__(self, key: int, plan: Plan, collate: object, starts: list[State | None]) -> None:
        self._key, self._plan, self._collate, self.starts = key, plan, collate, starts

    def constructor(self, dataset: object, worker: int | None) -> Callable[..., None]:
        original, number = StreamFetcher.__init__, worker or 0

        def construct(fetcher: Any, *arguments: Any, **named: Any) -> None:
            original(fetcher, *arguments, **named)
            if fetcher.dataset is dataset:
                start, self.starts[number] = self.starts[number], None
                fetcher.__class__, fetcher.reader = _Fetcher, reader_of(dataset, self._collate, self._plan, start)
                fetcher.send = partial(_receive if worker is None else partial(Sent, _receive), self._key, number)
                if isinstance(fetcher.reader, Seeker):
                    fetcher.dataset_iter = fetcher.reader

        return construct


def _begin_worker(begin: Callable[[int], None] | None, attachment: _Attachment, number: int) -> None:
    if begin is not None:
        begin(number)
    StreamFetcher.__init__ = attachment.constructor(get_worker_info().dataset, number)


class _Fetcher(StreamFetcher):  # type: ignore[misc]
    reader: Reader
    send: Callable[[Report, Any], Any]

    def fetch(self, indices: object) -> Any:
        batch = self.reader.fetch(partial(super().fetch, indices))
        return self.send(self.reader.report, batch)


def _receive(key: int, reader: int, report: Report, batch: Any) -> Any:
    if (bookmarks := _receivers.get(key)) is not None:
        bookmarks._arrived.append((reader, report))
    return batch
