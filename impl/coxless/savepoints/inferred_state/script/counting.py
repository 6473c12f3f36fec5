"""Makes `enumerate(loader)` count on from where a resumed pass goes on.

Scripts compute learning rates and accumulation from that number. The call can lie in any module, and any iterator can
lie between it and the loader. So for a short while `builtins.enumerate` is a subclass, whose objects see whether their
first item was the first batch of a resumed pass.

Patches:
    - `builtins.enumerate`, in a resume until the first batch: it counts on from the resumed batch.
"""

import builtins
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from coxless._internal.pytorch.compiled import trace_as
from coxless.savepoints._internal.observers import observing
from coxless.savepoints.rank.inexact import Inexact

ENUMERATE = builtins.enumerate
"""The builtin, also while it is replaced."""
_CONTAINERS = (list, tuple, str, bytes, range, dict, set, frozenset)
_awaited: list[object] = []
"""The cursors whose resumed pass has not given a batch yet."""


class _Asking(threading.local):
    def __init__(self) -> None:
        self.objects: list[_Enumerate] = []
        """Those that wait for their first item in this thread."""


_asking = _Asking()


@contextmanager
def counting_from(cursor: object) -> Iterator[None]:
    """Make an `enumerate` around the resumed pass of `cursor` go on with the number of its next batch.

    Enter this before the script calls `enumerate`. The builtin is back as soon as that pass has given a batch or has
    ended, and at the latest when the block is left.
    """
    _make_traceable()
    _awaited.append(cursor)
    if builtins.enumerate is ENUMERATE:
        vars(builtins)["enumerate"] = _Enumerate
    try:
        yield
    finally:
        _release(cursor)


def resumed_batch(cursor: object, skipped: int, warn: Callable[..., None]) -> None:
    """Tell that a pass which has resumed after `skipped` batches is asked for another."""
    if _awaited:
        _release(cursor)
    for counter in _asking.objects:
        if counter.source is None:
            counter.source, counter.offset = cursor, skipped
        elif counter.source is cursor:
            warn(
                Inexact(
                    "What lies between enumerate() and the loader takes several batches for one item. After the "
                    "resume, it counts on from the number of batches, which may not be the number of items. "
                    "Loop over the loader directly, or use state.enumerate()."
                )
            )


def count_of(counter: Any) -> int:
    """Return the number that an `enumerate` gives next."""
    return int(counter.__reduce__()[1][1] + getattr(counter, "offset", 0))


def count_on(counts: list[int], source: object) -> None:
    """Give the objects that wait for their first item what `count_of` has returned, from the innermost."""
    for counter, count in zip(reversed(_asking.objects), counts, strict=False):
        counter.source, counter.offset = source, counter.offset + count - count_of(counter)


def _release(cursor: object) -> None:
    _awaited[:] = [each for each in _awaited if each is not cursor]
    if not _awaited and builtins.enumerate is _Enumerate:
        vars(builtins)["enumerate"] = ENUMERATE


def _make_traceable() -> None:
    with observing("let torch.compile trace enumerate in a resume"):
        trace_as(_Enumerate, _in_a_graph)


def _in_a_graph(iterable: Iterable[Any], start: int = 0) -> Iterator[tuple[int, Any]]:
    for item in iterable:
        yield start, item
        start += 1


class _LikeBuiltin(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, ENUMERATE) if cls is _Enumerate else super().__instancecheck__(instance)


class _Enumerate(enumerate[Any], metaclass=_LikeBuiltin):
    source: object = None
    offset = 0
    _begun = False

    def __new__(cls, iterable: Iterable[Any], start: int = 0) -> Any:
        if cls is _Enumerate and (type(iterable) in _CONTAINERS or not _awaited):
            return ENUMERATE(iterable, start)
        return super().__new__(cls, iterable, start)

    def __next__(self) -> tuple[int, Any]:
        if self._begun:
            number, item = super().__next__()
        else:
            self._begun = True
            _asking.objects.append(self)
            try:
                number, item = super().__next__()
            finally:
                _asking.objects.pop()
        return number + self.offset, item


if "torch._dynamo" in sys.modules:  # torch rebuilds a large table for this. So a standby does it once for all restarts.
    _make_traceable()
