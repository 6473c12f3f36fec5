"""Loads values into the lists, dictionaries and tensors that the script has given, so its variables stay valid."""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.autograd.graph import increment_version

from coxless._internal.trees.in_place import overwrite
from coxless._internal.trees.pieces import same_bits, same_trees

logger = logging.getLogger(__name__)

IN_PLACE = "in_place"
"""The key under which a state dict has the result of `Originals.places`."""
type Places = Mapping[str, str]
"""For each key path that leads to a list, dictionary or tensor of the script, that object's name in `Originals`."""
type Path = tuple[Any, ...]
_NODES = (Tensor, dict, frozendict, list, tuple)
_NOW_A_COPY = (
    "the value at %s cannot be restored into the object that the script has given, such as a tensor in the memory of "
    "a weight that differs from it. It is now a copy, and the script's own variable for it is no longer in the state"
)


class Originals:
    """The lists, dictionaries and tensors that the script has given in a dictionary of values, at any depth.

    A load may write into one only if the saved values contained it. After `rate = base * factor` has replaced `base`, a
    write would change `base`. So a state dict has the result of `places`, which `filled` needs.
    """

    def __init__(self) -> None:
        self._objects: dict[str, Any] = {}  # by a name that is the same in each process of the script
        self._times_given: Counter[Any] = Counter()
        self._initial_places: dict[Any, dict[str, str]] = {}

    def __contains__(self, thing: object) -> bool:
        return any(each is thing for each in self._objects.values())

    def add(self, values: Mapping[Any, Any]) -> None:
        """Record the lists, dictionaries and tensors in `values`."""
        for key, value in values.items():
            self._times_given[key] += 1
            places = self._initial_places[key] = {}
            for path, each in _nodes([(key, value)]):
                if not isinstance(each, tuple | frozendict):
                    places[repr(path)] = name = f"{path!r} #{self._times_given[key]}"
                    self._objects[name] = each

    def initial_places(self, keys: Iterable[Any]) -> dict[str, str]:
        """Return the key paths and names of the objects that the last `add` of each of these keys has recorded."""
        return {path: name for key in keys for path, name in self._initial_places.get(key, {}).items()}

    def places(self, values: Mapping[Any, Any]) -> dict[str, str]:
        """Return where `values` contains recorded objects: for each such key path, as text, the object's name."""
        names = {id(each): name for name, each in self._objects.items()}
        found = {}
        for path, each in _nodes(values.items()) if names else ():
            if id(each) in names:
                # An object that was given twice has two names, which an edited script may give to two objects.
                own = self._initial_places.get(path[0], {}).get(text := repr(path), "")
                found[text] = own if self._objects.get(own) is each else names[id(each)]
        return found

    def retain(self, places: Places) -> None:
        """Forget the recorded objects that have none of these `places`, so that their memory can be freed."""
        self._objects = {name: self._objects[name] for name in places.values()}

    def filled(
        self, values: Mapping[Any, Any], places: Places, is_weight: Callable[[object], bool] = lambda _: False
    ) -> dict[Any, Any]:
        """Copy loaded `values` into the recorded objects that `places` names, and return `values` with those objects.

        A tensor for which `is_weight` is true is never written, so load the weights first. An object that cannot have
        its value is left out, with a warning.
        """
        results: dict[int, Any] = {}  # by id, so what `values` contains twice stays one object
        used: set[int] = set()

        def visit(node: Any, path: Path) -> Any:
            if not isinstance(node, _NODES):
                return node
            if id(node) not in results:
                value = _with_items(node, {key: visit(each, (*path, key)) for key, each in _items(node)})
                original = self._objects.get(places.get(repr(path), ""), value)
                if id(original) in used:  # after an edit, its places may have different values
                    value = original if same_trees(original, value) else value
                elif original is value or _copy_into(original, value, is_weight):
                    used.add(id(value := original))
                else:
                    logger.warning(_NOW_A_COPY, list(path))
                results[id(node)] = value
            return results[id(node)]

        return {key: visit(each, (key,)) if places else each for key, each in values.items()}


def options_of(groups: Sequence[Mapping[str, Any]]) -> dict[tuple[int, str], Any]:
    """Return the options of an optimizer's parameter groups by (group index, name), as `Originals` takes them."""
    return {
        (number, name): value
        for number, group in enumerate(groups)
        for name, value in group.items()
        if name not in ("params", "param_names")
    }


def _items(node: Any) -> Iterable[tuple[Any, Any]]:
    return () if isinstance(node, Tensor) else node.items() if isinstance(node, dict | frozendict) else enumerate(node)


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
    return type(node)(items if isinstance(node, dict | frozendict) else items.values())


def _copy_into(original: Any, value: Any, is_weight: Callable[[object], bool]) -> bool:
    """Give a list, dictionary or tensor the items of `value`, and return whether it has them now."""
    match original, value:
        case list(), list():
            original[:] = value
        case dict(), dict():
            original.clear()
            original.update(value)
        case Tensor(), Tensor() if is_weight(original):
            return same_bits(original, value)
        case Tensor(), Tensor():
            try:
                if overwrite(original, value):
                    increment_version(original)  # a snapshot keeps its checksum for as long as the version stays
            except RuntimeError:  # it is sparse, or requires a gradient and the value is an integer
                return False
        case _:
            return False
    return True
