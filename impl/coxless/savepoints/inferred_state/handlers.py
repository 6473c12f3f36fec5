"""Keeps what the script's signal handlers assign out of the savepoints.

A flag such as `stop = True` belongs to the process that got the signal. Restored, it would stop the next job too.

Patches:
    - What a signal handler has assigned is taken back during a savepoint, except on the tracked state. Each call of a
      handler is searched for that, so give a sampling profiler SIGPROF, which is left alone.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, override

from coxless.savepoints._internal.introspection.kinds import NUMERIC, Kind, fields, remove_field, set_field
from coxless.savepoints._internal.observers import observing
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.watched import MISSING, Watched
from coxless.savepoints.rank.extensions.variables import HandlerWrites

_RECORDING = "keep what a signal handler assigns out of the savepoints"


class InferredHandlerWrites(HandlerWrites):
    """Compares all that a handler reaches, before and after its call."""

    def __init__(self, left_alone: list[Any]) -> None:
        self._left_alone = left_alone
        self._assigned: dict[tuple[str, Any], tuple[Any, Any, Any]] = {}
        """By an object's path and a key: the object, the value before the signals, and the handler's."""
        self._filled: dict[int, tuple[Watched, Watched]] = {}
        """Lists and tensors, before the signals and after."""
        self.left_out: list[str] = []
        """Within `undone`: the names of what is taken back."""

    @override
    @contextmanager
    def recording(self, handler: Callable[..., object]) -> Iterator[None]:
        reachable = Baseline("__main__", self._left_alone)
        with observing(_RECORDING):
            reachable.add("handler", handler, outlives=True)
            reachable.add_computed_globals()
            reachable.keep_copies()
        try:
            yield
        finally:
            with observing(_RECORDING):
                for changed in reachable.to_rewind():
                    self._note(changed)

    def _note(self, changed: Watched) -> None:
        value = changed.value
        if changed.kind in NUMERIC or changed.kind is Kind.COLLECTION:
            first = self._filled.get(id(value), (changed,))[0]
            self._filled[id(value)] = first, _as_it_is(changed)
            return
        for key in changed.changed_keys():
            place = changed.path if changed.kind is Kind.CELL else str(id(value)), key
            before, now = changed.fields_before.get(key, MISSING), fields(value).get(key, MISSING)
            _, first, last = self._assigned.get(place, (None, None, MISSING))
            self._assigned[place] = value, first if place in self._assigned and last is before else before, now

    @override
    @contextmanager
    def undone(self) -> Iterator[None]:
        with ExitStack() as redo:
            self.left_out = []
            for (path, key), (value, before, now) in list(self._assigned.items()):
                if fields(value).get(key, MISSING) is now:
                    self.left_out.append(path if key == "cell_contents" else str(key))
                    _put(value, key, before)
                    redo.callback(_put, value, key, now)
            for identity, (first, last) in list(self._filled.items()):
                if last.has_changed():  # the script has gone on with it
                    del self._filled[identity]
                else:
                    self.left_out.append(first.path)
                    first.rewind()
                    redo.callback(self._refill, first, last)
            yield

    def _refill(self, first: Watched, last: Watched) -> None:
        last.rewind()
        self._filled[id(last.value)] = first, _as_it_is(last)  # it has a new version


def _as_it_is(earlier: Watched) -> Watched:
    watched = Watched(earlier.path, earlier.value, outlives=True)
    watched.keep_copy()
    return watched


def _put(owner: Any, key: Any, value: Any) -> None:
    if value is MISSING:
        remove_field(owner, key)
    else:
        set_field(owner, key, value)
