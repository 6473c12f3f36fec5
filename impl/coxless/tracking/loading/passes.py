"""One pass over a loader: what it notes, and how it gets back to where it was."""

from __future__ import annotations

import copy
import itertools
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import torch

from coxless._internal.trees.checksum import checksum
from coxless._internal.trees.generators import set_state, state_of
from coxless.tracking.loading.anatomy import Anatomy, Starts
from coxless.tracking.loading.indices import Draws, Indices, StatefulIndices
from coxless.tracking.loading.sources import Generators, State, differing
from coxless.tracking.loading.tape import Tape, digest
from coxless.tracking.loading.threads import Gate
from coxless.tracking.loading.workers import Stamps

CHECKED = 100
"""The fewest batches after a loader's own `state_dict` that a resume reads and compares before it trusts that."""


class Lasting:
    """What outlives a pass where the workers are persistent."""

    def __init__(self, parts: Anatomy) -> None:
        self.indices = StatefulIndices() if hasattr(parts.samplers[0], "state_dict") else Indices()
        self.stamps = Stamps([{}] * parts.workers)
        self.seed: str | None = None
        """The state of the generator that has seeded the workers, before it did."""
        self.running = False
        """Whether the workers that the loader keeps are ours."""


class Progress:
    """How far a pass has come. It holds no iterator, so workers end when the script drops theirs."""

    def __init__(self, parts: Anatomy, lasting: Lasting, own: Generators, recorded: State | None) -> None:
        """own: the loader's generators. recorded: the `state_dict` of the pass to resume."""
        generators = Generators.of_process(device=parts.wraps) | own
        self._parts, self._lasting, self._generators = parts, lasting, generators
        self._recorded = recorded or {}
        self._hooked = parts.transparent and (parts.kept_iterator is None or lasting.running)
        """Workers that were there before us have no stamps, and their iterator has the script's sampler."""
        self._by_index = self._hooked and not parts.stream
        self._reused = parts.persistent and self._recorded.get("reused", lasting.seed is not None)
        self._hooks: dict[str, object] = {}
        self._start: State = self._recorded.get("start", {})
        """The generators that `iter` has drawn from, before it did."""
        self._last: int | None = None
        self._place: State | None = self._recorded.get("place")
        """The latest from which a loader that saves itself can go on, and that enough batches have followed."""
        self._newer: State | None = None
        self._starts = Starts(parts.dataset if self._place else None)
        self._chain: int = self._place["chain"] if self._place else 0
        """A checksum of all batches so far, unless they are known by their indices."""
        self._sees_all = True
        self._threads: list[threading.Thread] | None = None
        """Those from before the pass, until its first batch."""
        self.has_thread = False
        """Whether a thread loads ahead."""
        self.consumed = self._skipped(self._recorded.get("consumed", 0))
        self._batches = Tape(generators, generators, keep=2, recorded=recorded and recorded.get("batches", {}))
        self._batches.is_whole = self._recorded.get("whole", True)
        later = own if parts.draws_at_once else generators
        indices = Tape(generators, later, keep=parts.in_flight + 2, recorded=recorded and recorded.get("indices", {}))
        if self._by_index:  # Only the last batches are loaded again.
            self._batches.gaps = 0
        self._draws = Draws(indices, skip=self.consumed, in_flight=parts.in_flight)
        if not lasting.running:
            carried = lasting.stamps.latest if parts.persistent else [{}] * parts.workers
            lasting.stamps = Stamps(self._recorded.get("workers", carried))
        self._stamps = lasting.stamps
        self._anchors = {self.consumed: list(self._stamps.latest)}
        """The stamps from which a resumed pass loads again, by the batches that it skips."""
        if self._place:
            self._anchors = {0: self._anchors[self.consumed]}

    @property
    def last(self) -> int | None:
        """A digest of the latest batch."""
        return self._last

    def _skipped(self, consumed: int) -> int:
        """The batches that a resume need not load. It loads the last again, which leaves all as it was after that."""
        if self._place:
            return int(self._place["consumed"])
        if not self._by_index:
            return 0
        parts = self._parts
        # What a wrapper draws for the batch that it holds is repeated only by a call that loads no other.
        needed = 1 + (parts.looks_ahead and (parts.wraps or not parts.workers))
        return max(consumed - needed, 0) // (parts.workers or 1) * (parts.workers or 1)  # Each goes to its worker.

    def open(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the loader's iterator."""
        self._generators.set(self._start)
        before, self._threads = self._generators.get(), threading.enumerate()
        if self._place:
            self._parts.base.load_state_dict(copy.deepcopy(self._place["loader"]))
            self._stamps.latest, self._stamps.turn = list(self._place["workers"]), self._place["turn"]
        self._hooks = self._make_hooks() if self._hooked else {}
        with self._parts.replaced(self._hooks):
            iterator = iterate()
        if self._parts.has_thread(self._threads):  # It draws the seeds of the pass at any time before its first batch.
            iterator = itertools.chain(list(itertools.islice(iterator, 1)), iterator)
            self._follow_thread()
            self._batches = Tape(Generators({}), Generators({}), keep=0, recorded=None)
        self._start = differing(before, self._generators.get())
        if self._place:
            self._generators.set(self._place["generators"])
        if not self._parts.is_lazy:
            self._hooks = {}
        return iterator

    def _follow_thread(self) -> None:
        """Its draws fall anywhere between the calls, so they cannot be taped."""
        self.has_thread, self._batches.later, self._threads = True, Generators({}), None

    def _make_hooks(self) -> dict[str, object]:
        parts, lasting = self._parts, self._lasting
        hooks: dict[str, object] = {}
        if self._by_index:
            lasting.indices.source, lasting.indices.current = getattr(parts.base, parts.slot), self._draws
            hooks[parts.slot] = lasting.indices
        if not parts.workers or lasting.running:
            return hooks
        hooks |= self._stamps.hooks(parts.base, lasting=parts.persistent and parts.stream, placed=bool(self._place))
        lasting.running = parts.persistent
        if self._reused and lasting.seed is not None:
            # The undisturbed run has made its workers in an earlier pass, and draws no seed in this one.
            hooks["generator"] = seeding = torch.Generator()
            set_state(seeding, lasting.seed)
            lasting.indices.idle_once = True
        elif parts.persistent:
            source = parts.base.generator or torch.default_generator

            def note_seed() -> None:
                lasting.seed = state_of(source)

            note_seed()
            lasting.indices.before_seed = note_seed
        return hooks

    def next(self, iterator: Iterator[Any]) -> Any:
        """Return the next batch. Raises StopIteration."""
        if self._hooks:  # This call makes the iterator, and draws the seeds that the first one did.
            hooks, self._hooks = self._hooks, {}
            with self._parts.replaced(hooks):
                batch = self._batches.next(iterator)
        elif not self._by_index or self._parts.is_lazy:
            self._batches.position = self.consumed
            batch = self._batches.next(iterator)
        else:
            batch = next(iterator)
        if self._threads is not None and self._parts.has_thread(self._threads):
            self._follow_thread()
        self._threads = None
        if self._hooked and self._parts.workers:
            if self._by_index and self.consumed % self._parts.workers == 0:
                self._anchors[self.consumed] = list(self._stamps.latest)
                self._anchors.pop(self.consumed - 2 * self._parts.workers, None)
            self._stamps.hand_out()
        if self._by_index:
            self._last = self._draws.digest_of(self.consumed)
        else:
            self._last, is_whole = checksum(batch)
            self._chain, self._sees_all = digest((self._chain, self._last)), self._sees_all and is_whole
            self._starts.forget()
        self.consumed += 1
        return batch

    def catch_up(self, iterator: Iterator[Any]) -> bool:
        """Take batches until the pass is where it was. Return whether they are what they were."""
        recorded, wanted = self._recorded, self._recorded["consumed"]
        replayed = self.consumed < wanted
        with suppress(StopIteration):
            while self.consumed < wanted:
                self.next(iterator)
        self._batches.record()
        self._draws.tape.record()
        same = self.consumed == wanted
        if replayed and recorded["last"] is not None:
            # Without all marks the earlier batches get other augmentations, which does no harm.
            all_repeat = bool(self._place) or self._batches.is_whole
            same &= recorded["last"] == self._last and (not all_repeat or recorded["chain"] == self._chain)
        self.consumed = wanted
        return bool(same)

    def forget_place(self) -> None:
        """Leave nothing of the loader's own `state_dict` for later passes."""
        self._starts.forget(unused=True)

    def end(self, *, exhausted: bool) -> None:
        """Note the state in which persistent workers will begin the next pass."""
        self.forget_place()
        if not (self._hooked and self._lasting.running):
            return
        if not exhausted and (iterator := self._parts.kept_iterator) is not None:
            # They load what they were asked for in any case. The script will never ask for it, nor for its errors.
            self._draws.stopped = True
            if self._parts.stream:
                self._parts.end_streams()
            for _ in range(self._parts.in_flight + 1):
                with suppress(Exception):
                    next(iterator)
        self._stamps.end_pass()

    def state_dict(self) -> State:
        """Return what a resume needs."""
        if self._newer and self.consumed - self._newer["consumed"] >= CHECKED:
            self._place, self._newer = self._newer, None
        wanted = self._parts.saves_itself and self._hooked and self.consumed >= CHECKED and not self._newer
        if wanted and (place := self._parts.place()):
            self._newer = {"loader": place, "consumed": self.consumed, "chain": self._chain, "turn": self._stamps.turn}
            self._newer |= {"workers": self._stamps.latest[:], "generators": self._generators.get()}
        return {
            "place": self._place if self._sees_all else None,
            "chain": self._chain,
            "thread": self.has_thread,
            "whole": self._batches.is_whole,
            "consumed": self.consumed,
            "start": self._start,
            "batches": self._batches.state_dict(),
            "indices": self._draws.tape.state_dict(),
            "workers": self._anchors.get(self._skipped(self.consumed), self._anchors[min(self._anchors)]),
            "reused": self._reused,
            "last": self._last,
        }


class Pass:
    """The iterator that the script gets."""

    def __init__(self, progress: Progress, at_start: State, iterator: Iterator[Any]) -> None:
        self.progress, self.at_start, self._process = progress, at_start, os.getpid()
        self._iterator: Iterator[Any] | None = iterator
        self.announce: Callable[[], None] | None = None
        """Called before each batch."""
        self.gate: Gate | None = None
        """It is shut from a resume until the next batch."""

    @property
    def is_open(self) -> bool:
        """Whether it has neither ended nor been left."""
        return self._iterator is not None

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if self.announce is not None:
            self.announce()
        self._open_gate(restore=True)
        if self._iterator is None:
            raise StopIteration
        try:
            return self.progress.next(self._iterator)
        except StopIteration:
            self._iterator = None
            self.progress.end(exhausted=True)
            raise

    def catch_up(self) -> bool:
        """See `Progress.catch_up`."""
        assert self._iterator is not None
        return self.progress.catch_up(self._iterator)

    def detach(self) -> Iterator[Any] | None:
        """End the pass at once, and return the loader's iterator."""
        iterator, self._iterator = self._iterator, None
        self._open_gate(restore=False)
        return iterator

    def _open_gate(self, *, restore: bool) -> None:
        gate, self.gate = self.gate, None
        if gate is not None and self._process == os.getpid():
            gate.open(restore=restore)

    def abandon(self) -> None:
        """End the pass as a `break` does."""
        if self.detach() is not None and self._process == os.getpid():  # A forked worker has a copy of this.
            self.progress.end(exhausted=False)

    close = __del__ = abandon
