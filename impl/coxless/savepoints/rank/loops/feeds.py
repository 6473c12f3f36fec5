"""A tracked loader, and the passes over it that are open.

A pass that a `for` statement drives is a loop. Any other is a stream: the script holds its iterator, or a generator
does, and takes batches with `next`. After a resume, the script's new iterator is moved to where the old one was.
"""

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FrameType
from typing import Any

from coxless._internal.introspection.frames import is_generator
from coxless.savepoints.rank.loading.cursor import resumable


class Opened:
    """One pass over a tracked loader, from its `iter` on."""

    def __init__(self, *, by_generator: bool, lap: int, before: int) -> None:
        self.iterator: Any = None
        """None until it is begun."""
        self.by_generator, self.lap = by_generator, lap
        """lap: the passes that the same generator has made before, as in `while True: yield from loader`."""
        self.before = before
        """The batches of those."""
        self.consumed = 0
        self.spans = False
        """Whether it has given batches before and after a savepoint."""
        self.counts: list[int] = []
        """Of each `enumerate` around it at a savepoint, where they need not be its batches."""

    @property
    def is_open(self) -> bool:
        """Whether it is begun and has not ended."""
        return bool(getattr(self.iterator, "is_open", False))


class Feed:
    """One tracked loader."""

    def __init__(
        self, name: str, loader: Iterable[Any], rank: int, size: int, full_size: int, warn: Callable[..., None]
    ) -> None:
        """See `resumable`."""
        self.name, self.loader, self.kind, self.size = name, loader, f"loader {name}", size
        self.cursor = resumable(loader, rank=rank, size=size, full_size=full_size, warn=warn)
        self.streams = False
        """Whether any stream over it has spanned a savepoint."""
        self.has_trained = False
        """Whether a loop over it that is over has made an update."""
        self.on_batch: Callable[[int, Any], None] = lambda number, batch: None
        """Called with each batch that the script gets, and its number in the pass."""
        self.counts: Callable[[], list[int]] = list
        """Gives `Opened.counts` of the pass that is at a boundary."""
        self._opened: list[weakref.ref[Opened]] = []
        self._passes = 0
        self._generator: FrameType | None = None
        self._lap = self._batches = 0
        self._waiting: Opened | None = None
        """A resumed stream that the script has not asked for yet."""

    def open(self, caller: FrameType, *, lazily: bool, is_for: bool | None) -> Opened:
        """Begin a pass, since the script has called `iter`.

        lazily: the pass may be skipped or resumed, so start no workers yet.
        is_for: a `for` statement takes it. If that is None and a stream does, call `as_stream`.
        """
        generator = caller if is_generator(caller) else None
        goes_on = generator is not None and generator is self._generator
        self._generator, self._lap = generator, self._lap + 1 if goes_on else 0
        self._batches = self._batches if goes_on else 0
        opened = Opened(by_generator=generator is not None, lap=self._lap, before=self._batches)
        waiting = self._waiting
        if waiting and waiting.by_generator == opened.by_generator and (generator or is_for is False):
            if opened.lap < waiting.lap:
                opened.iterator = iter(())  # the generator counts its epochs again
                return opened
            opened, self._waiting = waiting, None
        elif not (lazily or (waiting and is_for is None and not generator)):
            opened.iterator = self.cursor.begin()
        if opened is not waiting:
            self._passes += 1
        self._opened = [*(each for each in self._opened if each()), weakref.ref(opened)]
        return opened

    def as_stream(self, opened: Opened) -> Opened:
        """Return the resumed stream in place of a pass that has not begun, if one is waiting."""
        if opened.iterator is None and self._waiting and not self._waiting.by_generator:
            opened, self._waiting = self._waiting, None
            self._opened.append(weakref.ref(opened))
            opened.spans = self.streams = True
        return opened

    def next(self, opened: Opened) -> Any:
        """The next batch. Raises StopIteration."""
        if opened.iterator is None:
            opened.iterator = self.cursor.begin()
        batch = next(opened.iterator)
        self.on_batch(opened.consumed, batch)
        opened.consumed += 1
        self._batches = opened.before + opened.consumed
        return batch

    def state_dict(self, loop: Opened | None) -> dict[str, Any]:
        """Return the loader's position. loop: the pass at whose `next` the savepoint is, if it is over this loader."""
        if self._waiting and not (self._waiting.by_generator or self.streams):
            self._waiting = None  # it was a look at a few batches
        candidates = [each for each in (*self._live(), self._waiting) if each and each.is_open]
        opened = loop or max(reversed(candidates), key=lambda each: each.spans, default=None)
        if opened and opened.is_open:
            self.cursor.back_to(opened.iterator)
        if opened:
            opened.counts = self.counts() if opened is loop else []
        facts = opened and {key: value for key, value in vars(opened).items() if key != "iterator"}
        return {"cursor": self.cursor.state_dict(), "pass": facts, "streams": self.streams, "passes": self._passes}

    def resume(self, state: Mapping[str, Any], loop: Opened | None) -> None:
        """Go on where `state_dict` was."""
        facts, self.streams, self._passes = state["pass"], state["streams"], state["passes"]
        if facts is None or state["cursor"]["pass"] is None:
            self.cursor.load_state_dict(state["cursor"])
            return
        alike = [each for each in self._live() if each.by_generator == facts["by_generator"]]
        opened = loop or (alike[-1] if alike else None)
        if opened is not loop and opened is not None and opened.lap != facts["lap"]:
            opened.iterator, opened = iter(()), None
        if opened is None and (facts["by_generator"] or self.streams or self._passes == 1):
            opened = self._waiting = Opened(by_generator=False, lap=0, before=0)
        if opened is None:
            self.cursor.load_state_dict(state["cursor"])
            return
        vars(opened).update(facts)
        opened.iterator = self.cursor.begin(state["cursor"])
        if self.cursor.changes:
            opened.before, opened.consumed = self.cursor.rebatched(opened.before), self.cursor.consumed
            shift = opened.before + opened.consumed - facts["before"] - facts["consumed"]
            opened.counts = [each + shift for each in opened.counts]
        self._batches = opened.before + opened.consumed

    def close(self) -> None:
        """End all passes and workers."""
        self._generator = self._waiting = None
        self.cursor.close()

    def _live(self) -> Iterator[Opened]:
        return (opened for each in self._opened if (opened := each()) is not None)
