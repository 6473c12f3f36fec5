"""Detects a loader that keeps one iterator for all its passes, as YOLO's does.

A resume begins the interrupted pass anew. That cannot work if the pass only continues an older iterator, whose workers
have read ahead and hold an older copy of the dataset.
"""

import gc
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler

from coxless._internal.pytorch.loaders import ITERATOR, ITERATOR_CLASS, batches_given
from coxless.savepoints.rank.inexact import Inexact

_DEPTH, _ITEMS = 4, 64
_FACT = "takes the batches of all its passes from one iterator, `%s`"
_ADVICE = "Make a new iterator in each __iter__. To keep the workers, give the DataLoader persistent_workers=True"
NOT_RESUMED = f"{_FACT}, which a resume begins anew. So some samples come twice and others not at all. {_ADVICE}."

_Position = dict[int, int]
"""The batches that each of torch's iterators has given, by its id."""


class KeptIterators:
    """Watches the iterators in the attributes of one loader."""

    def __init__(self, loader: Any, warn: Callable[..., None]) -> None:
        """Raises TypeError for a subclass of DataLoader that has made its iterator ahead of its first pass."""
        self._loader, self._warn = loader, warn
        self.lasting = ""
        """The path of an iterator that has served more than one pass."""
        self._at_track = {path: each for path, _, each in _held(loader)}
        for path, owner, each in _held(loader):
            if isinstance(owner, DataLoader) and batches_given(each) == 0:
                raise self._refusal(path)

    def begin_pass(self, *, is_direct: bool) -> Callable[[], None]:
        """Return the check to call after the pass's first batch. It raises TypeError, as the constructor does.

        is_direct: the script calls `next` on the loader.
        """
        before = {path: (each, _position(each)) for path, _, each in _held(self._loader)}
        at_track, self._at_track = self._at_track, {}
        # An iterator of the script's own may well have a single pass, which a resume reads again from its start.
        may_be_endless = is_direct or (isinstance(self._loader, Iterator) and not hasattr(self._loader, "__len__"))

        def check() -> None:
            for path, _, each in _held(self._loader):
                earlier, then = before.get(path, (None, {}))
                if each is not earlier or all(count <= then.get(key, 0) for key, count in _position(each).items()):
                    continue
                if at_track.get(path) is each:
                    if not may_be_endless:
                        raise self._refusal(path)
                elif max(then.values(), default=0) > 1 and not is_direct:  # a reset() may have prefetched one
                    self.lasting = path
                    self._warn(Inexact(f"A loader {NOT_RESUMED}"), path)

        return check

    def _refusal(self, path: str) -> TypeError:
        return TypeError(f"coxless cannot resume a loader that {_FACT % path}. {_ADVICE}")


def _held(owner: Any, path: str = "", depth: int = _DEPTH) -> Iterator[tuple[str, Any, Any]]:
    """Yield the path, the owner and the object of each iterator in a loader, and in the loaders that it wraps."""
    for key, each in _members(owner) if depth else ():
        name = (path or type(owner).__name__) + key
        if isinstance(owner, DataLoader) and key == f".{ITERATOR}":  # torch resets it for each pass
            continue
        is_iterator = hasattr(type(each), "__next__")
        if isinstance(each, ITERATOR_CLASS) or (is_iterator and not hasattr(each, "__dict__")):
            yield name, owner, each
        elif (is_iterator or hasattr(type(each), "__iter__")) and not isinstance(each, Dataset | Sampler):
            yield from _held(each, name, depth - 1)


def _members(owner: Any) -> list[tuple[str, Any]]:
    if type(owner) in (list, tuple, dict):
        items = owner.items() if type(owner) is dict else enumerate(owner)
        return [(f"[{key!r}]", each) for key, each in items] if len(owner) <= _ITEMS else []
    return [(f".{key}", each) for key, each in list(getattr(owner, "__dict__", {}).items()) if key != "dataset"]


def _position(iterator: Any, depth: int = _DEPTH) -> _Position:
    """Return the position of torch's iterator, or of those within a generator, a `cycle` or the like."""
    if isinstance(iterator, ITERATOR_CLASS):
        return {id(iterator): batches_given(iterator) or 0}
    referents = gc.get_referents(iterator) if depth else []
    referents += [one for each in referents if type(each) is tuple for one in each[:_ITEMS]]  # those of a `zip`
    inner = (each for each in referents if hasattr(type(each), "__next__"))
    return {key: count for each in inner for key, count in _position(each, depth - 1).items()}
