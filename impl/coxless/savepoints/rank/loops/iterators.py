"""What the script's `for` statements get: ranges, and passes over tracked loaders."""

import itertools
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import suppress
from typing import Any, cast

from coxless._internal.introspection.frames import (
    caller,
    is_next_method,
    is_renewing,
    line_of,
    loop_frame,
    module_of,
)
from coxless._internal.patching import replaced
from coxless._internal.pytorch.loaders import attribute_of, batches_given
from coxless.savepoints._internal.introspection.wrappers import counting_wrapper
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.callers import Callers
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.loops.bars import show_skipped
from coxless.savepoints.rank.loops.feeds import Feed
from coxless.savepoints.rank.loops.loops import Loop, Loops
from coxless.savepoints.rank.loops.position import RANGE, Replay

_THREAD_ADVICE = "Give coxless.track() the object that starts the thread, or use the DataLoader's own workers."
_READ_ELSEWHERE = f"A tracked loader is read by another thread, so its passes have no savepoints. {_THREAD_ADVICE}"
OTHER_THREAD = Inexact(
    f"A tracked loader is read by another thread, so a fault would lose the training's place in it. {_THREAD_ADVICE}"
)
_CYCLES = Inexact(
    "The iterator at %s begins a tracked loader anew and then works on its batch, which cannot resume in later epochs. "
    "Return that batch at once, or use a generator: `while True: yield from loader`."
)
_ENUMERATES = (
    "With --state explicit, the enumerate() at %s would count from 0 after a fault, so its loop cannot resume. "
    "Use state.enumerate()."
)


class Link:
    """The way from an iterator to its training. The script may keep the iterator, which must not keep the model."""

    def __init__(self, loops: Loops) -> None:
        self._loops: Loops | None = loops
        self._owner = os.getpid(), threading.get_ident()
        self.callers = extended(Callers)()
        self.skipped_items = 0
        """What the loop that has resumed last had given before, for `State.enumerate`."""
        self.wrappers: dict[str, str | None] = {}
        """What `counting_wrapper` has found, by site."""
        self._enumerates: dict[str, bool] = {}
        self.skipped_passes, self.is_cycling = 0, False
        """See `Pass._after_skipped_passes`."""
        self.untracked = weakref.WeakKeyDictionary[Any, tuple[int, int]]()
        """Iterators that do not resume: their batches at the last boundary, and at how many that had grown."""
        self.in_other_threads = weakref.WeakSet[Any]()
        """Those among them that are over a tracked loader."""

    def get(self) -> Loops | None:
        """Return the training's loops; None after the training, and in another thread or a loader's worker."""
        return self._loops if self._owner == (os.getpid(), threading.get_ident()) else None

    @property
    def is_open(self) -> bool:
        """Whether the training lasts, and this is its process."""
        return self._loops is not None and self._owner[0] == os.getpid()

    def is_read_elsewhere(self, iterator: object, warn: Callable[..., None]) -> None:
        """Note that another thread reads a tracked loader. That is harmless if no boundary lies within the pass."""
        warn(_READ_ELSEWHERE)
        if batches_given(iterator) is not None and iterator not in self.in_other_threads:
            self.in_other_threads.add(iterator)
            self.untracked[iterator] = 0, 0

    def loses_count(self, iterator: object, where: str) -> bool:
        """Whether an `enumerate` around the iterator would count from 0 after a resume. Each line is searched once."""
        if self.callers.resumes_enumerate:
            return False
        if where not in self._enumerates:
            self._enumerates[where] = counting_wrapper(iterator, [enumerate]) is not None
        return self._enumerates[where]

    def cut(self) -> None:
        """Release the loops, since the training is over."""
        self._loops = None


class Counted[T]:
    """What `State.range`, `count` and `iterate` return. Each `for` statement over it is a tracked loop."""

    def __init__(self, link: Link | None, items: Iterable[T], start: int = 0, step: int = 1) -> None:
        """start, step: of the numbers by which a restart finds an iteration. Without a link nothing is tracked."""
        self._link, self._items, self._start, self._step = link, items, start, step

    def __iter__(self) -> Iterator[T]:
        return iter(self._items) if self._link is None else _Counting(self._link, self._items, self._start, self._step)

    def __len__(self) -> int:
        if not isinstance(self._items, Sized):
            raise TypeError("this loop has no length")
        return len(self._items)


class Endless:
    """As `itertools.count`, but it can be run more than once."""

    def __init__(self, start: int, step: int) -> None:
        self._start, self._step = start, step

    def __iter__(self) -> Iterator[int]:
        return itertools.count(self._start, self._step)


class Enumerated[T]:
    """What `State.enumerate` returns: the items of a tracked loop with their numbers, which go on after a resume."""

    def __init__(self, link: Link | None, items: Iterable[T], start: int) -> None:
        self._link, self._items, self._start = link, items, start

    def __iter__(self) -> Iterator[tuple[int, T]]:
        if self._link is None or self._link.callers.resumes_enumerate:
            return enumerate(self._items, self._start)
        return _Numbering(self._link, iter(self._items), self._start)

    def __len__(self) -> int:
        return len(cast(Sized, self._items))


class _Numbering[T](Iterator[tuple[int, T]]):
    def __init__(self, link: Link, items: Iterator[T], start: int) -> None:
        self._link, self._items, self._number = link, items, start - 1

    def __next__(self) -> tuple[int, T]:
        self._link.skipped_items = 0
        item = next(self._items)  # a loop resumes within this call
        self._number += 1 + self._link.skipped_items
        return self._number, item


class _Counting:
    def __init__(self, link: Link, items: Iterable[Any], start: int, step: int) -> None:
        self._link, self._items, self._place, self._step = link, items, start, step
        self._loop: Loop | None = None
        self._begun = False
        self._within: tuple[Loop, int] | None = None
        """The pass in whose iteration it runs, without savepoints."""
        self._iterator: Iterator[Any] = iter(items)
        self._end = start + step * len(items) if isinstance(items, range | list | tuple) else None

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if (loops := self._link.get()) is None:
            raise RuntimeError(
                "a loop of coxless.track's state runs after its training, or in another thread: run it in the thread "
                "that has called track(), before the next call of track()"
            )
        if not self._begun:
            self._begin(loops)
        elif self._loop is not None and self._loop in loops.stack:
            loops.advance(self._loop, self._place, last=self._place == self._end)
        elif self._loop is not None or (self._within and self._within[0].iterations != self._within[1]):
            raise _spanning()
        self._place += self._step
        try:
            return next(self._iterator)
        except StopIteration:
            loop, self._loop, self._within = self._loop, None, None
            if loop is not None:
                loops.end(loop, exhausted=True)
            raise

    def _begin(self, loops: Loops) -> None:
        self._begun, frame = True, loop_frame()
        if not loops.can_begin(frame):
            if not loops.stack[-1].is_pass:
                raise _spanning()
            self._within = loops.stack[-1], loops.stack[-1].iterations
            return
        if self._link.loses_count(self, line_of(frame)):
            raise RuntimeError(_ENUMERATES % line_of(frame))
        if not self._link.callers.can_resume_range(frame):
            raise RuntimeError(
                f"{line_of(frame)} takes from a tracked loop in a comprehension, or with "
                "next() or list(), which cannot resume: write a for statement"
            )
        loop = loops.begin(frame, RANGE)
        if loop.replay is Replay.SKIP:
            self._iterator = iter(())
            return
        self._loop = loop
        if loop.replay is Replay.RESUME:
            self._skip_to(loops.place_to_resume(), loops)
            loop.place = self._place
            loops.resume(loop, None)
        else:
            loops.advance(loop, self._place)

    def _skip_to(self, place: int, loops: Loops) -> None:
        """By number, not by count: the script may take the start from a file that it has saved since."""
        skipped, self._place = (place - self._place) // self._step, place
        if isinstance(self._items, range):
            self._iterator = iter(range(place, self._items.stop, self._step))
        elif isinstance(self._items, Endless):
            self._iterator = itertools.count(place, self._step)
        else:
            next(itertools.islice(self._iterator, skipped, skipped), None)
        self._link.skipped_items = skipped
        show_skipped(skipped, self._items)
        self._link.callers.resumed(self, skipped, loops.warn)

    def __del__(self) -> None:
        if self._loop is not None and (loops := self._link.get()) is not None:
            loops.end(self._loop, exhausted=False)


def _spanning() -> RuntimeError:
    return RuntimeError(
        "a loop of coxless.track's state goes on after the script has left it, or after the loop around it has gone "
        "on, and so cannot resume. Use one for statement for each, and make it the first member of a zip()"
    )


class Pass:
    """The iterator of a tracked loader."""

    def __init__(self, link: Link, loops: Loops, feed: Feed) -> None:
        self._link, self._feed = link, feed
        self._loop: Loop | None = None
        frame = caller()
        # A pass draws from the generators when it begins. If a `for` statement follows at once, nothing comes between.
        lazily, self._is_for = loops.replays and link.callers.loops_at_once(frame), link.callers.begins_for(frame)
        self._opened = feed.open(frame, lazily=lazily, is_for=self._is_for)
        self._opened_at = None if feed.cursor.is_direct else line_of(loop_frame())
        self._no_boundary_at: int | None = None
        """The length of the pass, if it cannot resume at its end."""
        self._handed_on = self._opened.by_generator and module_of(frame).partition(".")[0] != "tqdm"
        self._handed_on |= is_next_method(frame)
        self._is_skipped = False
        self._from_start, self._first_steps = True, loops.engine.gradients.steps
        self._savepoints: int | None = None
        self._warn: Callable[..., None] = loops.warn

    def __iter__(self) -> Iterator[Any]:
        return self

    def __len__(self) -> int:
        return len(cast(Sized, self._feed.loader))

    def __getattr__(self, name: str) -> Any:
        if (opened := vars(self).get("_opened")) is None or name == "close":  # a generator asks at Python's exit
            raise AttributeError(name)
        return attribute_of(getattr(opened.iterator, "source", None), name, opened.consumed)

    def __next__(self) -> Any:
        if (loops := self._link.get()) is None:
            if self._link.is_open:
                self._link.is_read_elsewhere(self, self._warn)
            return self._feed.next(self._opened)
        if self._loop is not None and self._loop in loops.stack:
            self._feed.counts = self._counts
            try:
                loops.advance_pass(self._loop, (self._feed, self._opened), self._can_resume)
            finally:
                self._feed.counts = list  # A `break` must drop the last reference to this.
        elif self._is_skipped and self._link.is_cycling:
            raise StopIteration
        else:
            self._begin(loops)
            if self._loop is not None and self._loop.replay is Replay.RESUME:
                with suppress(StopIteration):
                    return self._next(loops)
                self._is_skipped = True  # the savepoint was at its end
            if self._is_skipped:
                return self._after_skipped_passes()
        return self._next(loops)

    def _next(self, loops: Loops) -> Any:
        try:
            return self._feed.next(self._opened)
        except StopIteration:
            if self._loop is not None:
                loops.end(self._loop, exhausted=True)
            raise

    def _after_skipped_passes(self) -> Any:
        """Raise StopIteration, unless that would end an iterator that cycles, as litgpt's `CycleIterator`.

        That is asked again for each skipped pass, so it counts its epochs as it did the first time.
        """
        link, skipped = self._link, None
        link.skipped_passes += 1
        if not link.is_cycling and is_renewing():
            if (iterator := link.callers.forwarding_iterator()) is None:
                raise RuntimeError(_CYCLES % line_of(caller()))
            with replaced(link, "is_cycling", True):
                while skipped != link.skipped_passes:
                    skipped = link.skipped_passes
                    with suppress(StopIteration):
                        return next(iterator)
        raise StopIteration

    def _begin(self, loops: Loops) -> None:
        frame, feed, opened, self._loop, self._is_skipped = loop_frame(), self._feed, self._opened, None, False
        callers = self._link.callers
        if not (loops.can_begin(frame) and callers.is_loop(frame, None if opened.consumed else self._opened_at)):
            if self._is_for is None:
                self._opened = feed.as_stream(opened)
            if loops.engine.gradients.steps > self._first_steps and self._link.loses_count(self, line_of(frame)):
                loops.warn(_ENUMERATES, line_of(frame))
            self._stream(loops)
            return
        self._from_start = opened.consumed == 0
        loop = loops.begin(frame, feed.kind, goes_on=self._handed_on)
        self._is_skipped = loop.replay is Replay.SKIP
        if self._is_skipped:
            return
        self._loop = loop
        if not loops.can_resume_at_end:
            self._no_boundary_at = feed.cursor.batches()["length"]
        if feed.has_trained and is_renewing() and callers.forwarding_iterator() is None:
            loops.warn(_CYCLES, line_of(caller()))
        if loop.replay is Replay.RESUME:
            loops.resume(loop, (feed, opened))
            self._link.skipped_items = opened.before + opened.consumed
            show_skipped(opened.consumed, feed.loader)
            if opened.counts:
                callers.count_on(opened.counts, self)
            elif opened.before:  # an `enumerate` around a generator has counted its earlier passes, too
                callers.resumed(self, opened.before + opened.consumed, loops.warn)

    def _counts(self) -> list[int]:
        """A wrapper may hold batches back, drop them or join them. To keep an `enumerate` would keep the pass open."""
        assert self._loop is not None
        return self._link.callers.counts(self, self._loop.where)

    def _stream(self, loops: Loops) -> None:
        count, before, self._savepoints = loops.engine.count, self._savepoints, loops.engine.count
        if before is None or before == count:
            return
        if not self._feed.streams and counting_wrapper(self) == "cycle":
            raise TypeError(
                "itertools.cycle keeps the batches of a loader where no savepoint can hold them. Use a generator: "
                "`while True: yield from loader`"
            )
        self._opened.spans = self._feed.streams = True

    def _can_resume(self, loops: Loops) -> bool:
        """Whether the `for` statement would go on in the right place if this pass did."""
        assert self._loop is not None
        where, wrappers = self._loop.where, self._link.wrappers
        if self._link.loses_count(self, where):
            loops.warn(_ENUMERATES, where)
            return False
        if where not in wrappers:
            wrappers[where] = counting_wrapper(self)
        if wrappers[where] is not None:
            loops.warn(
                "The loop at %s takes its batches through %s(), which would count from 0 after a fault. So it has no "
                "savepoints, and is made again from its start. Use %s() and break.",
                *(where, wrappers[where], "enumerate" if self._link.callers.resumes_enumerate else "state.enumerate"),
            )
        return self._from_start and wrappers[where] is None and self._opened.consumed != self._no_boundary_at

    def __del__(self) -> None:
        if self._loop is not None and (loops := self._link.get()) is not None:
            loops.end(self._loop, exhausted=False)
