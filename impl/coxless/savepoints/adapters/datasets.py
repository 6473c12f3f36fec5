"""The streams of Hugging Face's `datasets`: their epoch, and a position from which they go on exactly.

Their own `state_dict` lacks the shuffle buffers. But a buffer holds only recent rows, so it is rebuilt by running the
shuffle again from before its oldest row, with placeholders for the rows that it held then. The library's own code does
all shuffling, and a position holds no data.
"""

import copy
import inspect
import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from types import SimpleNamespace
from typing import Any

import numpy as np
from torch.utils.data import get_worker_info

_MODULE = "datasets.iterable_dataset"
_SOURCES = {"ExamplesIterable": "generate_examples_fn", "ArrowExamplesIterable": "generate_tables_fn"}
_FUNCTIONS = {"MappedExamplesIterable": "function", "FilteredExamplesIterable": "mask_function"}
_ROW_BY_ROW = ("Formatted", "SelectColumns", "Step", "Skip", "Take", "Repeat", "Mapped", "Filtered")
_INPUT = "(input of a shuffle)"
Item = tuple[Any, Any]
"""A key, and a row or an Arrow table."""


def streams_among(owners: Mapping[str, object]) -> dict[str, Any]:
    """Return those of these objects that are streams of `datasets`."""
    kind = getattr(sys.modules.get(_MODULE), "IterableDataset", ())
    return {name: each for name, each in owners.items() if isinstance(each, kind)}


def is_seekable(dataset: Any) -> bool:
    """Return whether this is a stream of `datasets` all of whose stages tell their position."""
    return type(dataset) is getattr(sys.modules.get(_MODULE), "IterableDataset", None) and all(
        type(each).__module__ == _MODULE and not getattr(each, "is_batch_accumulate_arrow_table_function", False)
        for each in _stages(dataset._ex_iterable)
    )


def has_loaded_state(stream: Any) -> bool:
    """Return whether the stream's next pass begins at a `state_dict` that the script has given it."""
    state = stream._starting_state_dict
    return bool(state) and state.get("epoch", stream.epoch) == stream.epoch


def has_buffer(stream: Any) -> bool:
    """Return whether the stream's own `state_dict` leaves a shuffle buffer out."""
    return any(hasattr(each, "buffer_size") for each in _stages(stream._ex_iterable))


def functions_of(stream: Any) -> dict[str, object]:
    """Return the user's generators, maps and filters in a stream, and their arguments, by names for messages."""
    found: dict[str, object] = {}
    for number, stage in enumerate(_stages(stream._ex_iterable)):
        if (kind := type(stage).__name__) in _FUNCTIONS:
            function, arguments = getattr(stage, _FUNCTIONS[kind]), stage.fn_kwargs
        elif kind in _SOURCES:
            function, arguments = getattr(stage, _SOURCES[kind]), stage.kwargs
            function = getattr(getattr(getattr(function, "__self__", None), "config", None), "generator", function)
        else:
            continue
        if not str(getattr(function, "__module__", "")).startswith("datasets."):
            name = getattr(function, "__name__", type(function).__name__)
            name += str(number) * (name in found)
            found |= {name: function, f"{name}(kwargs)": arguments}
    return found


class Starts:
    """A stream begins every later pass at a state that it has once loaded. This takes that back."""

    def __init__(self, owners: Mapping[str, object]) -> None:
        """owners: the streams among them have not loaded the state yet."""
        self._streams = [(each, each._state_dict, each._starting_state_dict) for each in streams_among(owners).values()]

    def forget(self, *, unused: bool = False) -> None:
        """Do so for the streams that have begun. unused: also for the others."""
        for stream, state, start in self._streams:
            if unused or stream._state_dict is not state:
                stream._starting_state_dict = start


class Rows:
    """One pass over a seekable stream, with the rows that the stream itself gives in this process.

    Args:
        stream: It stays as it is, and its `state_dict` follows this pass.
        position: What `tell` has returned; None for the start.
        filled: Called once, when the stages that read ahead have given their first row. Only they run again for rows
            before a position.
    """

    def __init__(self, stream: Any, position: str | None, filled: Callable[[], None] = lambda: None) -> None:
        self._stream, self._filled, self._shards = stream, cache(filled), dict[object, list[float]]()
        self.has_ended = False
        fresh = _variant(
            stream, _ex_iterable=self._copied(stream._ex_iterable, is_last=True), _starting_state_dict=None
        )
        self._own = _variant(fresh, _starting_state_dict=position and json.loads(position))
        if get_worker_info():  # the library would first load this worker's state into the stages of all, and may fail
            self._own._prepare_ex_iterable_for_iteration = fresh._prepare_ex_iterable_for_iteration

    def __iter__(self) -> Iterator[Any]:
        rows = iter(self._own)
        for row in itertools.islice(rows, 1):
            self._filled()
            self._stream._state_dict = _Exported(self._own._state_dict)
            yield row
        yield from rows
        self.has_ended = True

    def tell(self) -> str:
        """Return the position after the latest row."""
        return _text(self._own._state_dict)

    def seconds_in_shards(self) -> float:
        """Return how long the open shards have taken so far. They can only be read from their start."""
        times = list(self._shards.values())  # their threads wait at the same time, but compute in turn
        return max([sum(processor for _, processor in times), *(wall for wall, _ in times)])

    def _copied(self, original: Any, *, is_last: bool) -> Any:
        stage, kind = copy.copy(original), type(original).__name__
        reads_ahead = getattr(stage, "batched", False) or inspect.iscoroutinefunction(getattr(stage, "function", None))
        is_last = is_last and kind.startswith(_ROW_BY_ROW) and not reads_ahead
        if hasattr(stage, "ex_iterable"):
            stage.ex_iterable = self._copied(stage.ex_iterable, is_last=is_last)
        if hasattr(stage, "ex_iterables"):
            stage.ex_iterables = [self._copied(each, is_last=False) for each in stage.ex_iterables]
        if kind in _SOURCES:
            setattr(stage, _SOURCES[kind], partial(_timed, self._shards, getattr(stage, _SOURCES[kind])))
        for name in vars(stage).keys() & _FUNCTIONS.values() if is_last else ():
            setattr(stage, name, partial(_preceded, self._filled, getattr(stage, name)))
        return _seekable(stage) if kind == "BufferShuffledExamplesIterable" else stage


class _Exported:
    """Is copied and pickled as the state that the library would have, for the script's own checkpoints."""

    def __init__(self, state: object) -> None:
        self._state = state

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (json.loads(_text(self._state), object_hook=lambda node: node.get(_INPUT, node)),)


def _variant(stream: Any, **attributes: object) -> Any:
    variant = object.__new__(type(stream))  # `copy` would share the dictionary
    vars(variant).update(vars(stream), **attributes)
    return variant


def _text(state: object) -> str:
    return json.dumps(state, default=lambda array: array.tolist())


def _stages(stage: Any) -> Iterator[Any]:
    yield stage
    for each in [stage.ex_iterable] if hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", ()):
        yield from _stages(each)


def _preceded(first: Callable[[], None], function: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    first()
    return function(*arguments, **named)


def _timed(shards: dict[object, list[float]], generate: Callable[..., Any], /, **arguments: Any) -> Iterator[Item]:
    times = shards[key := object()] = [0.0, 0.0]
    try:
        wall, processor = time.monotonic(), time.thread_time()
        for number, item in enumerate(generate(**arguments)):
            if number:  # each start opens its shards
                times[0] += time.monotonic() - wall
                times[1] += time.thread_time() - processor
            yield item
            wall, processor = time.monotonic(), time.thread_time()
    finally:
        del shards[key]


# --- The shuffle buffer


def _seekable(shuffle: Any) -> Any:
    shuffle.__class__ = _seekable_class(sys.modules[_MODULE].BufferShuffledExamplesIterable)
    return shuffle


@cache
def _seekable_class(base: Any) -> type:
    """The library's shuffle, with a state that leads back to its buffer."""

    def init_state(self: Any) -> Any:
        self._state_dict = {_INPUT: self.ex_iterable._init_state_dict(), "anchor": None, "given": 0}
        return self._state_dict

    def derived(name: str) -> Callable[..., Any]:
        return lambda *arguments, **named: _seekable(getattr(base, name)(*arguments, **named))

    methods = {name: derived(name) for name in vars(base) if name.endswith(("_data_sources", "shift_rngs"))}
    methods["_init_state_dict"], methods["load_state_dict"] = init_state, base.__base__.load_state_dict
    methods["__iter__"] = lambda self: _Shuffle(self).run(base, tables=False)
    methods["_iter_arrow"] = lambda self: _Shuffle(self).run(base, tables=True)
    return type(base.__name__, (base,), methods)


class _Shuffle:
    """One run of a shuffle. It stands in for the generator, whose draws tell how old the rows in the buffer are.

    A *round* uses up one draw. An *anchor* has the input's and the generator's state at the start of a round.
    """

    def __init__(self, stage: Any) -> None:
        self._input, self._size, self._generator = stage.ex_iterable, stage.buffer_size, copy.deepcopy(stage.generator)
        self._state = stage._state_dict
        self._anchors: list[str | None] = [self._state["anchor"]]
        self._rounds = np.zeros(0, np.int64)
        """For each row in the buffer, the index of the anchor after which it has come."""
        self._given = 0
        self._round_ends: int | None = None
        """At so many given items."""
        self._holds_rows = True
        """Whether the buffer takes tables apart."""

    def __deepcopy__(self, memo: object) -> _Shuffle:
        return self

    def permutation(self, count: int) -> Any:
        """Draw for a buffer that gives all rows but the last half buffer at once, as in datasets 5."""
        order = self._generator.permutation(count)
        self._rounds, self._round_ends = self._filled(count)[order[max(count - self._size // 2, 0) :]], self._given
        return order

    def integers(self, low: int, high: int, size: int) -> Any:
        """Draw for a buffer that replaces one item at a time, as in datasets 4."""
        places = self._generator.integers(low, high, size=size)
        self._rounds, self._round_ends, self._holds_rows = self._filled(self._size), self._given + size, False
        self._rounds[places] = len(self._anchors) - 1
        return places

    def __getattr__(self, name: str) -> Any:
        return getattr(self._generator, name)

    def run(self, library: Any, *, tables: bool) -> Iterator[Item]:
        """Yield what the library's class gives after the stage's state."""
        state, held = self._state, 0
        self._input._init_state_dict()
        if state["anchor"] is not None:
            start, generator, self._given, held, self._holds_rows = json.loads(state["anchor"])
            self._generator.bit_generator.state = generator
            self._input.load_state_dict(start)
        state[_INPUT] = self._input._state_dict
        items = self._items(held, tables=tables)
        stage = library(SimpleNamespace(iter_arrow=lambda: items) if tables else items, self._size, self)
        for item in stage._iter_arrow() if tables else stage:
            self._given += 1
            if self._given > state["given"]:
                state["given"] = self._given
                yield item

    def _items(self, held: int, *, tables: bool) -> Iterator[Item]:
        for item in self._input.iter_arrow() if tables else self._input:
            if held and tables and self._holds_rows:
                yield item[0], item[1].take(sys.modules["pyarrow"].nulls(held, "int64"))
            elif held:
                yield from itertools.repeat((None, None), held)
            held = 0
            yield item
            if self._round_ends is not None and self._given >= self._round_ends:
                self._begin_round()

    def _filled(self, count: int) -> Any:
        return np.append(self._rounds, np.full(count - len(self._rounds), len(self._anchors) - 1))

    def _begin_round(self) -> None:
        generator, held = self._generator.bit_generator.state, len(self._rounds)
        self._anchors.append(_text([self._input._state_dict, generator, self._given, held, self._holds_rows]))
        oldest = int(self._rounds.min(initial=len(self._anchors) - 1))
        del self._anchors[:oldest]
        self._rounds -= oldest
        self._state["anchor"], self._round_ends = self._anchors[0], None
