"""Loads values into the lists, dictionaries and tensors that the script has given, so its variables stay valid."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from torch import Tensor

from coxless._internal.trees.pieces import same_bits

IN_PLACE = "in_place"
"""The key under which a state dict has the result of `Originals.places`."""
type Places = Mapping[str, str]
type Path = tuple[Any, ...]
_NODES = (Tensor, dict, list, tuple)


class Originals:
    """The lists, dictionaries and tensors that the script has given in a dictionary of values, at any depth.

    A load may write into one only if the saved values contained it. After `rate = base * factor` has replaced `base`, a
    write would change `base`. So a state dict has the result of `places`, which `filled` needs.
    """

    def __init__(self) -> None:
        self._objects: dict[str, Any] = {}  # by a name that is the same in each process of the script
        self._times_given: Counter[Any] = Counter()
        self._initial_places: dict[Any, dict[str, str]] = {}

    def add(self, values: Mapping[Any, Any], leaves_out: Callable[[Any], bool] = lambda _: False) -> None:
        """Record the lists, dictionaries and tensors in `values`, except those for which `leaves_out` is true."""
        for key, value in values.items():
            self._times_given[key] += 1
            places = self._initial_places[key] = {}
            for path, each in _nodes([(key, value)]):
                if not isinstance(each, tuple) and not leaves_out(each):
                    places[repr(path)] = name = f"{path!r} #{self._times_given[key]}"
                    self._objects[name] = each

    def initial_places(self, keys: Iterable[Any]) -> dict[str, str]:
        """Return what `places` was for the values with these keys when they were last given."""
        return {path: name for key in keys for path, name in self._initial_places.get(key, {}).items()}

    def places(self, values: Mapping[Any, Any]) -> dict[str, str]:
        """Return where `values` contains recorded objects: for each such key path, as text, the object's name."""
        names = {id(each): name for name, each in self._objects.items()}
        nodes = _nodes(values.items()) if names else ()
        return {repr(path): names[id(each)] for path, each in nodes if id(each) in names}

    def retain(self, places: Places) -> None:
        """Forget the recorded objects that have none of these `places`, so that their memory can be freed."""
        self._objects = {name: self._objects[name] for name in places.values()}

    def filled(self, values: Mapping[Any, Any], places: Places) -> dict[Any, Any]:
        """Copy loaded `values` into the recorded objects that `places` names, and return `values` with those objects.

        An object that cannot take its value, such as an inference tensor, stays as it is and is not used.
        """
        results: dict[int, Any] = {}  # by id, so what `values` contains twice stays one object

        def visit(node: Any, path: Path) -> Any:
            if not isinstance(node, _NODES):
                return node
            if id(node) not in results:
                value = _with_items(node, {key: visit(each, (*path, key)) for key, each in _items(node)})
                original = self._objects.get(places.get(repr(path), ""))
                results[id(node)] = original if original is not None and _copy_into(original, value) else value
            return results[id(node)]

        return {key: visit(each, (key,)) if places else each for key, each in values.items()}


def _items(node: Any) -> Iterable[tuple[Any, Any]]:
    return () if isinstance(node, Tensor) else node.items() if isinstance(node, dict) else enumerate(node)


def _nodes(items: Iterable[tuple[Any, Any]], path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield each tensor, dictionary, list and tuple within these (key, value) pairs, with the keys that lead to it."""
    for key, each in items:
        if isinstance(each, _NODES):
            yield (*path, key), each
            yield from _nodes(_items(each), (*path, key))


def _with_items(node: Any, items: dict[Any, Any]) -> Any:
    """Return a container like `node` with these `items`, by key or index. That is `node` if it has them already."""
    if all(items[key] is each for key, each in _items(node)):
        return node
    return type(node)(items if isinstance(node, dict) else items.values())


def _copy_into(original: Any, value: Any) -> bool:
    """Give a list, dictionary or tensor the items of `value`, and return whether that was possible."""
    match original, value:
        case _ if original is value:
            pass
        case list(), list():
            original[:] = value
        case dict(), dict():
            original.clear()
            original.update(value)
        case Tensor(), Tensor():
            try:
                if (original.shape, original.dtype) != (value.shape, value.dtype):  # the script has resized it
                    original.data = value.to(original.device, copy=True)
                elif not same_bits(original, value):  # a constant may lie in a read-only file
                    original.detach().copy_(value)
            except RuntimeError:  # it cannot be written, such as an expanded or an inference tensor
                return False
        case _:
            return False
    return True
