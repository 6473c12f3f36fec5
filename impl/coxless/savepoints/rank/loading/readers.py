"""What runs where a stream is read, in a worker or in the training process: each batch gets a `Report`."""

import copy
import itertools
import logging
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from coxless._internal.trees.checksum import checksum
from coxless.savepoints.adapters import datasets
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.data import StreamFunctions
from coxless.savepoints.rank.loading.anatomy import unsharded
from coxless.savepoints.rank.loading.sources import Generators, State
from coxless.savepoints.rank.loading.tape import digest
from coxless.savepoints.rank.loading.workers import bare

logger = logging.getLogger(__name__)

ENDED: State = {}
"""In place of the bookmark of a worker whose stream has ended before."""
_CHEAP, _REST = 0.01, 100
"""After a look at the functions that takes more processor seconds, the next waits so many times as long."""


class Plan(NamedTuple):
    """When a reader makes bookmarks, in its own batches."""

    every: int
    """0: never."""
    ahead: int
    """How many a wrapper in the same process loads before the one that the script asks for."""


class Report(NamedTuple):
    """A reader's pass so far."""

    batches: int = 0
    seconds: float = 0.0
    """That this process has taken for them, but for its first."""
    chain: int = 0
    """A checksum of them."""
    bookmark: State | None = None
    """The position before the latest, if one was due."""
    stateless: int = 0
    """Up to this batch the user's functions are known to have changed nothing."""
    obstacle: str = ""
    """Why a bookmark does not lead to the same batches."""
    draws_ahead: bool = False
    """Whether a stage that reads ahead has drawn from a generator."""
    in_shards: float = 0.0
    """See `Rows.seconds_in_shards`."""


class Reader:
    """Times one pass over any stream."""

    def __init__(self) -> None:
        self.report, self._has_begun = Report(), False

    def fetch(self, load: Callable[[], Any]) -> Any:
        """Return what `load` does, and renew the report. Raises StopIteration."""
        began = time.monotonic()
        batch, report = load(), self.report
        seconds = report.seconds + self._has_begun * (time.monotonic() - began)
        self.report, self._has_begun = report._replace(batches=report.batches + 1, seconds=seconds), True
        return batch


class Seeker(Reader):
    """Reads a seekable stream from a bookmark on, and makes new ones. It iterates over the rows for `load`."""

    def __init__(self, dataset: Any, collate: object, plan: Plan, start: State | None) -> None:
        """dataset: the stream, or Accelerate's shard of it."""
        super().__init__()
        self._dataset, self._collate, self._plan, self._start = dataset, collate, plan, start
        self._stream = unsharded(dataset)
        self._own = Generators.within({"dataset": dataset, "collate": collate})
        self._generators = Generators.of_process() | self._own
        self._bookmark, self._draws, self._look_at = start, list[bool](), 0.0
        if start:
            self.report = Report(start["batches"], chain=start["chain"], stateless=start["batches"])

    def __next__(self) -> Any:
        return next(self._rows)

    def fetch(self, load: Callable[[], Any]) -> Any:
        """As `Reader.fetch`."""
        if self._start == ENDED:
            self._rows: Iterator[Any] = iter(())
            return load()
        try:
            return self._fetch(load)
        except StopIteration:
            raise
        except Exception as error:
            if self._start and self.report.batches <= self._start["batches"] + self._plan.every:
                # The resume then reads the whole pass, on all ranks. If the data is at fault, the error comes again.
                warn_of_fallback(error)
                raise StopIteration from None
            raise

    def _fetch(self, load: Callable[[], Any]) -> Any:
        number, is_first, new = self.report.batches, not self._has_begun, None
        if is_first:
            self._open()
        elif number % self._plan.every == 0 and not self._source.has_ended:
            self._look_at_functions()
            new = {"batches": number, "chain": self.report.chain, "position": self._source.tell()}
            self._bookmark = new = new | {"generators": self._generators.get()}
        elif self._bookmark and number == self._bookmark["batches"] + self._plan.ahead:
            # The model has drawn since the bookmark, while a resume loads these batches in one go.
            self._generators.set(self._bookmark.setdefault("ahead", self._generators.get()))
        batch = super().fetch(load)
        if is_first:  # only now, since a function may set itself up in its first call
            self._watch_functions()
        own, is_whole = checksum(bare(batch))
        self.report = self.report._replace(
            chain=digest((self.report.chain, own)),
            bookmark=new,
            obstacle=self.report.obstacle if is_whole else "its batches cannot be pickled, or lie on a device",
            draws_ahead=any(self._draws),
            in_shards=self._source.seconds_in_shards(),
        )
        return batch

    def _open(self) -> None:
        start, shard, head = self._start, self._dataset, []
        if start and shard is not self._stream and not shard.drop_last:  # it pads the last batch with the first
            size = shard.batch_size * (1 if shard.split_batches else shard.num_processes)
            head = list(itertools.islice(datasets.Rows(self._stream, None), size))
        self._generators.set(start["generators"] if start else {})
        note = partial(_note_draws, self._draws, self._generators, self._generators.get())
        self._source = datasets.Rows(self._stream, start["position"] if start else None, note)
        self._rows = iter(self._source)
        if shard is not self._stream:
            shard = copy.copy(shard)
            shard.dataset = itertools.chain(head, self._rows)
            self._rows = itertools.islice(shard, len(head) // shard.num_processes, None)

    def _watch_functions(self) -> None:
        roots = datasets.functions_of(self._stream) | {"collate_fn": self._collate}
        self._functions = extended(StreamFunctions)(roots, [*self._own])
        self.report = self.report._replace(obstacle=self._functions.obstacle or self.report.obstacle)

    def _look_at_functions(self) -> None:
        if self.report.obstacle or time.monotonic() < self._look_at:
            return
        began = time.thread_time()
        if path := self._functions.changed():
            self.report = self.report._replace(obstacle=f"its functions use `{path}`, which changes")
        else:
            self.report = self.report._replace(stateless=self.report.batches)
        if (seconds := time.thread_time() - began) > _CHEAP:
            self._look_at = time.monotonic() + _REST * seconds


def warn_of_fallback(error: Exception) -> None:
    """Log the error that makes a resume slow. A worker may call it."""
    logger.warning("A loader has failed at its saved position, so its pass is read again from the start: %.300r", error)


def _note_draws(draws: list[bool], generators: Generators, before: State) -> None:
    draws.append(generators.get() != before)


def reader_of(dataset: Any, collate: object, plan: Plan, start: State | None) -> Reader:
    """Return the reader for a pass that begins now."""
    if not plan.every or (start is None and datasets.has_loaded_state(unsharded(dataset))):
        reader = Reader()
        reader.report = Report(obstacle="the script has loaded a state_dict into it" if plan.every else "")
        return reader
    return Seeker(dataset, collate, plan, start)
