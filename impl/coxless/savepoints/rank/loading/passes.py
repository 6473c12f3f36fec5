"""One pass over a loader: what it notes, and how it gets back to where it was.

Patches:
    - The sampler, collate function and worker set-up of a tracked loader, while it makes an iterator: a pass can begin
      in its middle. `in_order=False` is switched off, with a warning, since a resume needs the same order.
"""

import copy
import itertools
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import torch

from coxless._internal.patching import pickled_as
from coxless._internal.trees.checksum import checksum
from coxless._internal.trees.generators import set_state, state_of
from coxless.savepoints.adapters import datasets
from coxless.savepoints.rank.loading.anatomy import Anatomy
from coxless.savepoints.rank.loading.bookmarks import CHECKED, Bookmarks
from coxless.savepoints.rank.loading.indices import Draws, Indices, LazyDigest, StatefulIndices
from coxless.savepoints.rank.loading.prepared import first_dispatch
from coxless.savepoints.rank.loading.rereading import Rereading
from coxless.savepoints.rank.loading.sources import Generators, State, differing, reached
from coxless.savepoints.rank.loading.tape import Tape, digest
from coxless.savepoints.rank.loading.threads import Gate
from coxless.savepoints.rank.loading.workers import Stamps


class Lasting:
    """The state of a loader with persistent workers that outlives a pass."""

    def __init__(self, parts: Anatomy) -> None:
        self.indices = StatefulIndices() if hasattr(parts.samplers[0], "state_dict") else Indices()
        self.stamps = Stamps([{}] * parts.workers)
        self.seed: str | None = None
        """The state of the generator that has seeded the workers, before it did."""
        self.running = False
        """Whether the workers that the loader keeps are ours."""
        self.bookmarks: Bookmarks | None = None


class Progress:
    """How far a pass has come. It holds no iterator, so workers end when the script drops theirs."""

    def __init__(self, parts: Anatomy, lasting: Lasting, own: Generators, recorded: State | None) -> None:
        """own: the loader's generators. recorded: the `state_dict` of the pass to resume."""
        generators = Generators.of_process(device=True) | own
        self._parts, self._lasting, self._generators = parts, lasting, generators
        self._recorded = recorded or {}
        self._hooked = parts.transparent and (parts.kept_iterator is None or lasting.running)
        """Workers that were there before us have no stamps, and their iterator has the script's sampler."""
        self._by_index = self._hooked and not parts.stream
        self._reused = parts.persistent and self._recorded.get("reused", lasting.seed is not None)
        self._hooks: dict[str, Any] = {}
        self._start: State = self._recorded.get("start", {})
        """The generators that `iter` has drawn from, before it did."""
        self._last: LazyDigest | None = None
        place: State | None = self._recorded.get("place")
        self._sought = place if place and "bookmarks" in place else None
        """The place of `Bookmarks` at which the pass is resumed."""
        self._place = None if self._sought else place
        """The latest from which a loader that saves itself can go on, and that enough batches have followed."""
        self._newer: State | None = None
        self._starts = datasets.Starts(reached({"": parts.dataset}) if self._place else {})
        self._bookmarks = self._begin_bookmarks()
        self._padding: list[Any] = list(self._recorded.get("padding", ())) if self._sought else []
        """See `first_dispatch`."""
        self._waited, self._began = 0.0, time.monotonic()
        self._is_first = True
        self._chain: int = self._place["chain"] if self._place else 0
        """A checksum of all batches so far, unless they are known by their indices."""
        self._sees_all = True
        self._threads: list[threading.Thread] | None = None
        """Those from before the pass, until its first batch."""
        self.has_thread = False
        """Whether a thread loads ahead."""
        self.consumed = self._skipped(self._recorded.get("consumed", 0))
        # This process only receives what the workers of a plain loader have read from a stream.
        only_receives = self._hooked and parts.stream and parts.workers and not parts.is_lazy
        watched = Generators({}) if only_receives else generators
        self._batches = Tape(generators, watched, keep=2, recorded=recorded and recorded.get("batches", {}))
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
        if place:
            self._anchors = {0: self._anchors[self.consumed]}
        for worker, stamp in enumerate(self._sought.get("ends", ()) if self._sought else ()):
            self._stamps.latest[worker] = stamp or self._stamps.latest[worker]

    def _begin_bookmarks(self) -> Bookmarks | None:
        parts, lasting = self._parts, self._lasting
        if parts.kept_iterator is None:
            seeks = (
                parts.seeks
                and not self._place
                and not (parts.base is None and datasets.has_loaded_state(parts.dataset))
            )
            is_timed = parts.stream and parts.workers and (parts.transparent or parts.dispatches)
            lasting.bookmarks = Bookmarks(parts, seeks=seeks) if parts.reads and (seeks or is_timed) else None
        elif not parts.persistent:
            lasting.bookmarks = None
        if lasting.bookmarks:
            lasting.bookmarks.begin(self._sought)
        return lasting.bookmarks

    @property
    def last(self) -> int | None:
        """A digest of the latest batch."""
        return digest(self._last) if isinstance(self._last, list) else self._last

    @property
    def has_arrived(self) -> bool:
        """Whether each reader could go on from its bookmark, if only with other batches."""
        return not (self._sought and self._bookmarks) or self._bookmarks.has_arrived

    def _skipped(self, consumed: int) -> int:
        """The batches that a resume need not load. It loads the last again, which leaves all as it was after that."""
        if place := self._place or self._sought:
            return int(place["consumed"])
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
        if self._bookmarks and self._parts.workers:
            self._hooks |= self._bookmarks.hooks(self._hooks.get("worker_init_fn", self._parts.base.worker_init_fn))
        with self._opening():
            iterator = self._bookmarks.rows() if self._bookmarks and self._parts.base is None else iterate()
        if self._parts.has_thread(self._threads):  # It draws the seeds of the pass at any time before its first batch.
            iterator = itertools.chain(list(itertools.islice(iterator, 1)), iterator)
            self._follow_thread()
            self._batches = Tape(Generators({}), Generators({}), keep=0, recorded=None)
        self._start = differing(before, self._generators.get())
        if self._place:
            self._generators.set(self._place["generators"])
        return iterator

    def _opening(self) -> ExitStack:
        """Within it, the innermost loader makes its iterator."""
        parts, stack = self._parts, ExitStack()
        if self._hooks:
            stack.enter_context(parts.replaced(self._hooks))
        if self._bookmarks:
            stack.enter_context(self._bookmarks.reading())
        if parts.dispatches and parts.seeks:
            surplus = -(self._sought or {}).get("batches", 0) % parts.gathers
            stack.enter_context(first_dispatch(parts, self._padding, surplus))
        return stack

    def _follow_thread(self) -> None:
        """Its draws fall anywhere between the calls, so they cannot be taped."""
        self.has_thread, self._batches.later, self._threads = True, Generators({}), None

    def _make_hooks(self) -> dict[str, Any]:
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
        began, is_first, self._is_first = time.monotonic(), self._is_first, False
        if is_first and (self._parts.is_lazy or self._parts.dispatches):
            with self._opening():  # This call makes the iterator, and draws the seeds that the first one did.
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
        self._waited += 0 if is_first else time.monotonic() - began
        if self._bookmarks:
            self._bookmarks.advance(self.consumed * self._parts.gathers)
        return batch

    def catch_up(self, iterator: Iterator[Any]) -> bool:
        """Take batches until the pass is where it was. Return whether they are what they were."""
        recorded, wanted = self._recorded, self._recorded["consumed"]
        replayed, parts = self.consumed < wanted, self._parts
        with suppress(StopIteration):
            while self.consumed < wanted and (parts.seeks or parts.saves_itself or parts.replays):
                self.next(iterator)
        self._batches.is_playing = self._draws.tape.is_playing = False
        same = self.consumed == wanted
        if self._sought:
            is_proven = self._bookmarks.is_proven if self._bookmarks else not parts.reads
            same &= is_proven and recorded["last"] == self.last
            self._chain = recorded["chain"]
        elif replayed and recorded["last"] is not None:
            # Without all marks the earlier batches get other augmentations, which does no harm.
            all_repeat = bool(self._place) or self._batches.is_whole
            same &= recorded["last"] == self.last and (not all_repeat or recorded["chain"] == self._chain)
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

    @property
    def _seeks(self) -> bool:
        return bool(self._bookmarks and self._bookmarks.seeks)

    def _bookmarked(self) -> State | None:
        if not (self._bookmarks and (place := self._bookmarks.place)):
            return None
        if self._bookmarks.obstacle and self._parts.replays:
            return None
        ends = [
            None if place["bookmarks"][each] else self._stamps.ends.get(each) for each in range(self._parts.workers)
        ]
        return place | {"consumed": -(-place["batches"] // self._parts.gathers), "ends": ends}

    def rereading(self, *, has_fallen_back: bool) -> Rereading | None:
        """Return what a resume of a stream would read again. has_fallen_back: the last could not use its place."""
        parts, reports = self._parts, self._bookmarks.reports if self._bookmarks else []
        if not (parts.streams and parts.reads):
            return None
        if not parts.replays:
            reason = ""
        elif has_fallen_back:
            reason = "its position has not led to the same batches"
        elif self._bookmarks and self._seeks:
            draws = "it draws random numbers before a shuffle, in a batched map or in its generator"
            reason = self._bookmarks.obstacle or draws * any(each.draws_ahead for each in reports)
        elif not (parts.saves_itself and self._hooked and self._sees_all) or self._lacks_place:
            reason = "its position is not known"
        else:
            streams = datasets.streams_among(reached({"": parts.dataset})).values()
            reason = "its state_dict lacks the shuffle buffer" * any(map(datasets.has_buffer, streams))
        seconds = max([self._waited, *(each.seconds for each in reports)])
        in_shards = max((each.in_shards for each in reports), default=0.0)
        return Rereading(seconds, time.monotonic() - self._began, reason, parts.seeks or parts.saves_itself, in_shards)

    @property
    def _lacks_place(self) -> bool:
        return self.consumed >= CHECKED and not (self._place or self._newer)

    def state_dict(self) -> State:
        """Return what a resume needs."""
        if self._newer and self.consumed - self._newer["consumed"] >= CHECKED:
            self._place, self._newer = self._newer, None
        wanted = self._parts.saves_itself and self._hooked and self.consumed >= CHECKED and not self._newer
        if wanted and not self._seeks and (place := self._parts.place()):
            self._newer = {"loader": place, "consumed": self.consumed, "chain": self._chain, "turn": self._stamps.turn}
            self._newer |= {"workers": self._stamps.latest[:], "generators": self._generators.get()}
        return {
            "place": self._bookmarked() or (self._place if self._sees_all or not self._parts.replays else None),
            "padding": list(self._padding),
            "chain": self._chain,
            "thread": self.has_thread,
            "whole": self._batches.is_whole,
            "consumed": self.consumed,
            "start": self._start,
            "batches": self._batches.state_dict(),
            "indices": self._draws.tape.state_dict(),
            "workers": self._anchors.get(self._skipped(self.consumed), self._anchors[min(self._anchors)]),
            "reused": self._reused,
            "last": self.last,
        }


class Pass:
    """The iterator that the script gets."""

    def __init__(self, progress: Progress, at_start: State, iterator: Iterator[Any], check: Callable[[], None]) -> None:
        """check: is called once, after the first batch."""
        self.progress, self.at_start, self._process = progress, at_start, os.getpid()
        self._iterator: Iterator[Any] | None = iterator
        self.source: Iterator[Any] | None = iterator
        """The loader's iterator, also when it has run out."""
        self.announce: Callable[[], None] | None = None
        """Called before each batch."""
        self._check: Callable[[], None] | None = check
        self.gate: Gate | None = None
        """It is shut from a resume until the next batch."""
        self._living = weakref.ref(progress, lambda _: None)
        """The collector clears a reference with a callback before it calls any finalizer."""

    @property
    def is_open(self) -> bool:
        """Whether it has neither ended nor been left."""
        return self._iterator is not None

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        if self.announce is not None:
            self.announce()
        if self.gate is not None:
            self._open_gate(restore=True)
        if self._iterator is None:
            raise StopIteration
        try:
            batch = self.progress.next(self._iterator)
        except StopIteration:
            self._iterator = None
            self.progress.end(exhausted=True)
            raise
        if self._check is not None:
            check, self._check = self._check, None
            check()
        return batch

    def __reduce__(self) -> tuple[Any, ...]:
        """A pickled Trainer of Lightning has None in place of a DataLoader's iterator."""
        return pickled_as(None)

    def catch_up(self) -> bool:
        """See `Progress.catch_up`."""
        assert self._iterator is not None
        return self.progress.catch_up(self._iterator)

    def detach(self) -> Iterator[Any] | None:
        """End the pass at once, and return the loader's iterator."""
        iterator, self._iterator, self.source = self._iterator, None, None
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

    close = abandon

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():  # By then the workers are gone, and the globals of modules may be.
            return
        if self._living() is None:  # The loader may be garbage too. Then its queues are closed, and a wait would hang.
            self.detach()
        else:
            self.abandon()
