"""The place of one rank in a loader."""

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from coxless._internal.state.changes import Change, Text
from coxless._internal.state.dataset_fingerprint import dataset_fingerprint, differ
from coxless.errors import StateMismatchError
from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints.adapters.datasets import streams_among
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.callers import Callers
from coxless.savepoints.rank.extensions.data import Contents
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.loading import edited, prepared, rereading
from coxless.savepoints.rank.loading.anatomy import Anatomy, datasets_within, is_wrapper
from coxless.savepoints.rank.loading.kept_iterators import KeptIterators
from coxless.savepoints.rank.loading.passes import Lasting, Pass, Progress
from coxless.savepoints.rank.loading.readers import warn_of_fallback
from coxless.savepoints.rank.loading.resplit import Resplit, layout_of, named
from coxless.savepoints.rank.loading.sources import (
    Generators,
    State,
    differing,
    is_counter,
    numbers_of,
    reached,
    set_numbers,
)
from coxless.savepoints.rank.loading.threads import Gate
from coxless.savepoints.rank.loading.workers import MOVED, Stamps

_NO_SEED = Inexact(
    "The random state of a loader's persistent workers cannot be restored, so their augmentations differ after a "
    "fault. That takes torch's own DataLoader.__iter__, and no pass over it before track()."
)
_OWN_COPIES = Inexact(
    "A loader's workers change `%s` in their own copies, which begin anew after a fault, so results can differ. Let a "
    "sample depend only on its index and on random generators, or use num_workers=0."
)
_KEPT_WORKERS = Inexact(
    "A wrapper has kept the iterator of its DataLoader beyond a pass, so the random state of the persistent workers "
    "is lost, and results can differ. Use persistent_workers=False."
)
_UNSEEN = Inexact(
    "The script has changed %s, which a loader's persistent workers do not see until a fault starts them anew, so "
    "results can differ. Use persistent_workers=False, or keep it in shared memory."
)
_THREAD_DRAWS = Inexact(
    "A loader has a thread that loads ahead, and draws random numbers outside of its DataLoader, so results can "
    "differ from now on. Draw them in the dataset, or in the training loop."
)


def resumable(loader: Iterable[Any], *, rank: int, size: int, full_size: int, warn: Callable[..., None]) -> Cursor:
    """Return a cursor for a DataLoader, a sampler or another iterable that can be run more than once.

    The cursor iterates with the `__iter__` that the loader has now, so the caller may replace that afterwards.
    warn: takes a format and its arguments, as a logger does, and logs each message once.

    Raises TypeError for an iterator that is not the script's own class, for what is not iterable, and for a
    DataLoader that keeps one iterator for all its passes.
    """
    runs_again = isinstance(loader, Iterable) and (not isinstance(loader, Iterator) or hasattr(loader, "__getitem__"))
    if not (runs_again or is_wrapper(loader)):
        raise TypeError(
            f"a {type(loader).__name__} cannot be run again after a fault; give the DataLoader, the sampler or the "
            "dataset that it comes from"
        )
    return Cursor(loader, rank, size, full_size, warn)


class Cursor:
    """Runs passes over a loader as the loader itself does, and can resume one after any batch."""

    def __init__(self, loader: Iterable[Any], rank: int, size: int, full_size: int, warn: Callable[..., None]) -> None:
        """Use `resumable`."""
        self._rank, self._size, self._full_size, self._warn = rank, size, full_size, warn
        self._parts = parts = Anatomy(loader)
        self._iterate: Callable[[Any], Iterator[Any]] = getattr(type(loader), "__iter__", _itself)
        self.kept_iterators = KeptIterators(None if parts.transparent or parts.dataset is loader else loader, warn)
        self.is_direct = False
        """Whether a new pass goes on with the wrapper as it is, since the script calls `next` on that."""
        held = [each for each in parts.within() if isinstance(each, DataLoader) and each is not parts.base]
        self.inner = {id(each): Cursor(each, rank, size, size, warn) for each in held if each.persistent_workers}
        """For the loaders within whose workers outlive a pass, by id. The caller leads their passes through these."""
        self._counters = named(parts.samplers) | datasets_within(parts.dataset if parts.stream else None)
        streams = streams_among(reached({"": loader}) if parts.stream or parts.is_opaque else {}).values()
        self._counters |= {f"stream{number}": each for number, each in enumerate(streams) if each is not parts.dataset}
        if parts.base is not None and parts.base is not loader:
            self._counters["loader"] = loader
        within = extended(Contents).counted_within(parts)
        known = set(map(id, self._counters.values()))
        within = {name: each for name, each in within.items() if id(each) not in known}
        self._counters |= within
        self._first_numbers = numbers_of(self._counters)
        self._moved = {path for path in self._first_numbers if path.endswith(("epoch", ".iteration"))}
        self._optional = self._moved.intersection(numbers_of(within))
        """Checkpoints up to 0.6.0 lack these counters, so they stay as the script's `set_epoch` has left them."""
        self._layout = self._own_layout = layout_of(parts.samplers, size) | {"full": size == full_size}
        self.resplit: Resplit | None = None
        """The batch sampler, while that keeps the global batches of another number of ranks."""
        self.weighted = False
        """See `Resplit.weighted`."""
        self._lasting = Lasting(parts)
        self._samples = "" if parts.stream or parts.dataset is None else dataset_fingerprint(parts.dataset)
        self._count = None if parts.stream else _length_of(parts.dataset)
        self.may_change = edited.may_change(parts.dataset)
        self.changes: list[Change] = []
        """What the user has edited since the loaded state."""
        self.keeps_batches = False
        """Whether the caller makes the saved batches of whatever batch size the loader has."""
        self.has_other_batches = False
        """Whether a resumed pass has not given the same batches again."""
        self._sizes, self._has_other_samples = (1, 1), False
        self._tells_cost, self._has_fallen_back = rank == 0, False
        self._seen_by_workers = ""
        """What the script had changed when the persistent workers began."""
        self._progress: Progress | None = None
        self._at_start: State = {}
        self._unsettled: State | None = None
        """A wrapper's copy of `state_dict`, to be taken again when the open pass has been abandoned."""
        self._open: Callable[[], Pass | None] = lambda: None
        self._contents = extended(Contents)(parts, self.left_alone())
        if parts.workers and not getattr(parts.base, "in_order", True):
            parts.put(in_order=True)
            warn("A DataLoader with in_order=False cannot be resumed, so it gives its batches in order.")

    @property
    def consumed(self) -> int:
        """The batches that the latest pass has given, those before a resume included."""
        return self._progress.consumed if self._progress else 0

    @property
    def divided_samples(self) -> str:
        """A fingerprint of the dataset if the sampler divides it among the ranks, which then must agree; else ""."""
        return self._samples if self._own_layout["rank"] else ""

    @property
    def replays(self) -> bool:
        """Whether a resume has to find the exact place. The user can give that up for a stream."""
        return self._parts.replays

    @property
    def is_open(self) -> bool:
        """Whether the latest pass has neither ended nor been left."""
        return (current := self._open()) is not None and current.is_open

    def left_alone(self) -> list[object]:
        """Return the counters and the generators that the cursor restores, for a `Carried` of the rest."""
        self._find_generators()
        names = [path.partition(".") for path in numbers_of(self._counters)]
        own = [*(Without(self._counters[owner], [key]) for owner, _, key in names), *self._own]
        if self._parts.wraps and not self._parts.is_opaque:  # The loops reach its dataset and its samplers through it.
            own.append(Without(self._parts.loader, ["stream"], is_tracked=True))
        return own

    def within(self) -> list[object]:
        """Return what a wrapper holds, and so resumes with it."""
        return self._parts.within()

    def batches(self) -> State:
        """Return the loader's length and a digest of its latest batch. Ranks with the same batches agree in both."""
        return {"length": self._length(), "last": self._progress and self._progress.last}

    def can_keep(self, layout: State) -> bool:
        """Return whether the loader can give this rank its share of the global batches of that layout."""
        parts = self._parts
        resplit = Resplit(parts.samplers, layout, self._own_layout, self._rank, self._warn)
        return bool(parts.transparent and not parts.stream and resplit.global_batch())

    def begin(self, resume: State | None = None) -> Iterator[Any]:
        """Begin a pass: a new one, or the rest of the one that was open when `state_dict` returned `resume`.

        A resume leaves the global generators as it finds them. With accelerate it takes part in collectives.
        Raises StateMismatchError, as `load_state_dict`.
        """
        if resume is not None:
            self.load_state_dict(resume)
            if resume["pass"] is not None:
                return self._resume(resume)
        elif self._size == self._full_size and not self._layout["full"]:
            self._keep_layout(self._own_layout)
            self._warn("The job has begun with fewer ranks. Now it takes the batches that the script makes for all.")
        return self._begin(None)

    def back_to(self, iterator: Iterator[Any]) -> None:
        """Make an earlier pass that is still open the latest again, after another has run within it."""
        assert isinstance(iterator, Pass)
        self._open, self._progress, self._at_start = weakref.ref(iterator), iterator.progress, iterator.at_start

    def state_dict(self) -> State:
        """Return this rank's place, between two batches or two passes. The global generators are not part of it."""
        progress = self._progress if self.is_open else None
        lasting = self._lasting
        between = progress is None and self._parts.persistent
        has_contents = not progress.has_thread if progress else self._parts.is_opaque
        recorded = progress and progress.state_dict() | self._at_start
        cost = progress.rereading(has_fallen_back=self._has_fallen_back) if progress and self._tells_cost else None
        if cost and (text := rereading.notice(cost)):
            self._tells_cost = False
            self._warn("%s", text)
        state = {
            "rank": self._rank,
            "size": self._size,
            "samples": self._samples,
            "count": self._count,
            "may change": self.may_change,
            "layout": self._layout,
            "generators": self._own.get(),
            "numbers": self._numbers(),
            "contents": self._contents.state_dict() if has_contents else None,
            "inner": None if progress else self._inner_states(),
            "kept iterator": self.kept_iterators.lasting,
            "seed": lasting.seed,
            "workers": list(lasting.stamps.latest) if between else None,
            "pass": recorded,
        }
        self._check_workers(state)
        if self._progress and not lasting.running and lasting.seed is None and self._has_foreign_workers():
            self._warn(_NO_SEED)
        return state

    def load_state_dict(self, state: State) -> None:
        """Set all that outlives a pass, so that `len(loader)` and the next new pass are right.

        state: this rank's own. A rank that had no part in that savepoint takes the state of any other.
        Raises StateMismatchError if the script has made a dataset with other samples this time.
        """
        own = state["rank"] == self._rank
        if own and state["size"] == self._size:
            self._find_changes(state)
        self._end_pass()
        self.kept_iterators.lasting = state.get("kept iterator", "")
        self._parts.forget_loaded_place()
        if self._lasting.running or state["seed"] is not None:
            self._parts.end_workers()
        elif self._has_foreign_workers():
            self._warn(_NO_SEED)
        self._lasting = Lasting(self._parts)
        self._lasting.seed = state["seed"]
        if own and len(state["workers"] or ()) == self._parts.workers:
            self._lasting.stamps = Stamps(state["workers"] or [])
        if own and state["size"] == self._size:
            self._load_inner(state.get("inner"))
            self._contents.load_state_dict(state["contents"] if self._parts.is_opaque else None)
        self._check_workers(state)
        if shuffled := state.get("shuffled"):  # Only older releases have that.
            self._warn(
                "%s is changed in place and cannot be restored, so the samples may come in another order than without "
                "the fault. Shuffle a copy.",
                ", ".join(shuffled),
            )
        self._keep_layout(state["layout"])
        self._set(state, state)

    def _has_foreign_workers(self) -> bool:
        """Whether persistent workers may have begun in another way than by a pass of this cursor."""
        return self._parts.persistent and (self._parts.kept_iterator is not None or not self._parts.transparent)

    def _check_workers(self, state: State) -> None:
        stamps = state["workers"] or (state["pass"] or {}).get("workers", ())
        if moved := next((each[MOVED] for each in stamps if MOVED in each), None):
            self._warn(_OWN_COPIES, moved)

    def _find_changes(self, state: State) -> None:
        is_allowed, count = self.may_change or state.get("may change"), state.get("count", self._count)
        if differ(state["samples"], self._samples) and not is_allowed:
            raise StateMismatchError(
                f"the dataset of rank {self._rank} has other samples, or another order, than before the fault. Give "
                "random_split and the like a generator with a fixed seed, and sort lists of files. If you have changed "
                f'the data on purpose, set dataset.coxless_fingerprint = "{edited.ANY}" for this resume'
            )
        sizes = None if self.keeps_batches else edited.batch_sizes(state, self._own_layout)
        self._sizes, self.changes = sizes or (1, 1), [Change("batch_size", *sizes, True, sizes[0])] if sizes else []
        is_new = self.may_change and differ(state["samples"], self._samples)
        self._has_other_samples = is_new or count != self._count
        if self._has_other_samples:
            then = Text(f"{count} samples" if "count" in state else "?")
            self.changes.append(Change("dataset", then, Text(f"{self._count} samples"), True, then))

    def rebatched(self, batches: int) -> int:
        """Return how many batches of the present size hold as many samples as these of the loaded state."""
        return batches * self._sizes[0] // self._sizes[1]

    def close(self) -> None:
        """End the open pass and all workers, and leave the loader as the script made it."""
        self._end_pass()
        self._parts.end_workers()
        self._lasting.running = False
        self._keep_layout(self._own_layout)
        for cursor in self.inner.values():
            cursor.close()

    def _inner_states(self, *, for_next_pass: bool = False) -> list[State]:
        states = [cursor.state_dict() for cursor in self.inner.values()]
        for cursor, state in zip(self.inner.values(), states, strict=True):
            if for_next_pass and state["pass"]:  # The wrapper has kept the iterator of a pass that was broken off.
                cursor._unsettled = state
            elif state["pass"]:
                self._warn(_KEPT_WORKERS)
        return states

    def _load_inner(self, states: list[State] | None) -> None:
        for cursor, state in zip(self.inner.values(), states or (), strict=False):
            cursor.load_state_dict(state)
            if state["pass"]:
                self._warn(_KEPT_WORKERS)

    def _begin(self, recorded: State | None) -> Pass:
        if (earlier := self._open()) is not None and self._parts.persistent:
            earlier.abandon()
        if self._unsettled is not None:
            self._unsettled.update(self.state_dict())
            self._unsettled = None
        self._find_generators()
        self._at_start = {"numbers": self._numbers(), "length": self._length(), "contents": self._contents.state_dict()}
        self._at_start |= {"inner": self._inner_states(for_next_pass=True), "direct": self.is_direct}
        lasting = self._lasting
        changed = self._contents.changed_for_workers() if self._parts.persistent else ""
        if lasting.seed is None:
            self._seen_by_workers = changed
        elif changed and changed != self._seen_by_workers:
            self._warn(_UNSEEN, changed)
        self._progress = Progress(self._parts, self._lasting, self._own, recorded)
        iterate = partial(_itself if self.is_direct else self._iterate, self._parts.loader)
        check = self.kept_iterators.begin_pass(is_direct=self.is_direct)
        opened = Pass(self._progress, self._at_start, self._progress.open(iterate), check)
        self._open = weakref.ref(opened)
        return opened

    def _resume(self, state: State) -> Pass:
        recorded = self._adapted(state)
        parts, opened, same, self.is_direct = self._parts, None, False, recorded.get("direct", False)
        bookmarks = (recorded["place"] or {}).get("bookmarks")
        fits = not bookmarks or (parts.seeks and "workers" in recorded)
        recorded["place"] = prepared.agreed_place(parts, recorded["place"] if fits else None)
        with Generators.of_process(device=True).kept():
            if recorded["place"]:
                try:
                    opened, same = self._read_again(state, recorded)
                except Exception as error:  # noqa: BLE001  (if the data is at fault, the error comes again)
                    warn_of_fallback(error)
                is_near = opened is not None and opened.progress.has_arrived and not parts.replays
                if not prepared.all_agree(parts, same=same or is_near):
                    assert self._progress is not None  # The place has left something out.
                    self._progress.forget_place()
                    self.load_state_dict(state)
                    opened, self._has_fallen_back = None, True
            if opened is None:
                opened, same = self._read_again(state, recorded | {"place": None})
        if opened.gate is not None and opened.gate.draws_elsewhere:
            self._warn(_THREAD_DRAWS)
        elif not (same or parts.replays):
            self.has_other_batches = True
            self._warn("The stream has coxless_replay = False, so some samples may come twice and others not at all.")
        elif not same:
            self.has_other_batches = True
            self._warn(
                "The loader gives other batches than before the fault, so in this pass some samples may come twice "
                "and others not at all. Give its sampler or dataset a generator of its own with a fixed seed."
            )
        self._contents.load_state_dict(recorded.get("contents") and state["contents"])
        self._set(state, state)
        opened.announce = partial(extended(Callers)().resumed, self, self.consumed, self._warn)
        return opened

    def _read_again(self, state: State, recorded: State) -> tuple[Pass, bool]:
        """Also returns whether the batches were the same."""
        self._load_inner(recorded.get("inner"))
        self._contents.load_state_dict(recorded.get("contents"))
        self._set(state, {"numbers": recorded["numbers"], "generators": {}})
        gate = Gate(Generators.of_process() | self._own) if recorded.get("thread") else None
        with gate.before([self._parts.loader, *self._parts.within()]) if gate else nullcontext():
            opened = self._begin(recorded)
            opened.gate = gate
            return opened, opened.catch_up()

    def _adapted(self, state: State) -> State:
        """The recorded pass, as this rank has to resume it."""
        recorded: State = dict(state["pass"])
        if "chain" not in recorded:  # An older release has another digest, and nothing by which to check a place.
            recorded["last"] = recorded["place"] = None
        if state["rank"] == self._rank and state["size"] == self._size:
            if len(recorded.get("workers", ())) != self._parts.workers:
                recorded.pop("workers", None)
            return self._edited(recorded) if self.changes else recorded
        if self.resplit is not None and state["size"] == self._layout["size"]:
            self.resplit.known = recorded["consumed"] - 1, state["rank"], recorded["last"]
        recorded["last"] = recorded["contents"] = recorded["inner"] = None
        then, now = recorded["length"], self._length()
        if then and now is not None and then != now:
            recorded["consumed"] = recorded["consumed"] * now // then
        recorded["place"] = None
        if state["rank"] != self._rank:
            del recorded["workers"]
            if not self._layout["rank"]:  # It would draw the very samples of the other rank.
                recorded |= {"start": {}, "batches": {}, "indices": {}}
        return recorded

    def _edited(self, recorded: State) -> State:
        parts, (then, now) = self._parts, self._sizes
        moved = edited.moved(recorded, self._sizes, None if parts.stream else self._length())
        keeps_order = type(parts.samplers[0]).__name__ in ("BatchSampler", "BatchSamplerShard")
        is_exact = keeps_order and not (parts.stream and parts.workers > 1) and not recorded["consumed"] * then % now
        if (self._has_other_samples or not is_exact) and moved["consumed"] != self._length() and not self._rank:
            self._warn(
                "The loader has changed, and goes on at its batch %d. In this pass some samples may come twice and "
                "others not at all.",
                moved["consumed"],
            )
        return moved | {"contents": None} if self._has_other_samples else moved

    def _set(self, state: State, values: State) -> None:
        generators = values["generators"]
        if state["rank"] != self._rank:
            divides = self._layout["rank"] is not None
            generators = {name: it for name, it in generators.items() if divides and name.startswith("sampler")}
        self._find_generators()
        self._own.set(generators)
        self._moved |= values["numbers"].keys()
        unmoved = {path: value for path, value in self._first_numbers.items() if path in self._moved - self._optional}
        set_numbers(self._counters, unmoved | values["numbers"])

    def _numbers(self) -> State:
        """The counters that have moved. The others may follow from the number of ranks, and are the script's."""
        numbers = numbers_of(self._counters)
        self._moved |= {path for path in differing(numbers, self._first_numbers) if is_counter(path)}
        return {path: value for path, value in numbers.items() if path in self._moved}

    def _keep_layout(self, layout: State) -> None:
        parts = self._parts
        if self.resplit is not None:
            parts.put(**{parts.slot: parts.samplers[0]})
        self._layout, self.resplit = layout, None
        if layout["size"] == self._size:
            self._layout = self._own_layout
            return
        # The numbers are part of the message, so that each new size is logged.
        ranks = f"With {self._size} of {layout['size']} ranks"
        if self._size > layout["size"]:
            ranks = f"With {self._size} ranks in place of {layout['size']}"
        resplit = Resplit(parts.samplers, layout, self._own_layout, self._rank, self._warn)
        if parts.transparent and not parts.stream and (samples := resplit.global_batch()):
            parts.put(**{parts.slot: resplit})
            self.resplit, resplit.weighted = resplit, self.weighted
            self._warn(
                f"{ranks}, the loader keeps its global batch of {samples} samples: up to {-(-samples // self._size)} "
                "on each rank. Accumulate as many batches as before."
            )
        else:
            self._warn(
                f"{ranks}, the loader cannot keep its global batch: that takes a DataLoader whose sampler divides the "
                "data by its attributes rank and num_replicas. An update now has the batches that the script makes for "
                "these ranks. In a pass in which the ranks change, some samples may come twice and others not at all."
            )

    def _find_generators(self) -> None:
        parts = self._parts
        owners = named(parts.samplers) | {name: getattr(parts.base, name, None) for name in ("generator", "collate_fn")}
        self._own = Generators.within(owners | {"dataset": parts.dataset})

    def _length(self) -> int | None:
        # A DataLoader that was asked for the length of a stream warns when that is exceeded.
        return _length_of(self._parts.dataset if self._parts.stream else self._parts.loader)

    def _end_pass(self) -> None:
        if (opened := self._open()) is not None and opened.is_open:
            opened.progress.forget_place()
            self._parts.end_workers(opened.detach())


def _length_of(items: Any) -> int | None:
    try:
        return len(items)
    except TypeError, NotImplementedError:
        return None


def _itself(loader: Any) -> Any:
    return loader
