"""Loads values into the lists, dictionaries and tensors that the script has given, so its variables stay valid."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from torch import Tensor

IN_PLACE = "in_place"
"""The key under which a state dict has the result of `Originals.in_place`."""
type Path = tuple[Any, ...]


class Originals:
    """The lists, dictionaries and tensors that the script has put into a dictionary of values, at any depth.

    A load may write into one only if it was still in its place when the state was saved. After `rate = base * factor`
    has replaced `base`, a write would change `base`. So a state dict has the result of `in_place`, for `filled`.
    """

    def __init__(self) -> None:
        self._objects: dict[str, tuple[Path, Any]] = {}  # by the path's repr

    def add(self, values: Mapping[Any, Any], path: Path = ()) -> None:
        """Record the lists, dictionaries and tensors in `values`. `path` has the keys that lead to `values`."""
        for key, each in values.items():
            if isinstance(each, Tensor | list | dict):
                self._objects[repr((*path, key))] = (*path, key), each
            if isinstance(each, dict | list | tuple):
                self.add(each if isinstance(each, dict) else dict(enumerate(each)), (*path, key))

    def in_place(self, values: Mapping[Any, Any]) -> list[str]:
        """Return the names of the recorded objects that `values` still has in their places."""
        return [name for name, (path, each) in self._objects.items() if _at(values, path) is each]

    def retain(self, names: Collection[str]) -> None:
        """Forget all recorded objects but those with these names, so that their memory can be freed."""
        if len(names) < len(self._objects):
            self._objects = {name: self._objects[name] for name in names}

    def filled(self, values: Mapping[Any, Any], names: Collection[str]) -> dict[Any, Any]:
        """Copy loaded `values` into the recorded objects with these `names`, and return `values` with those objects.

        An object that cannot take its value, such as a tensor of another shape, stays as it is and is not used.
        """
        objects = dict(self._objects[name] for name in names if name in self._objects)
        on_the_way = {path[:length] for path in objects for length in range(1, len(path) + 1)}

        def visit(node: Any, path: Path) -> Any:
            if path not in on_the_way:
                return node
            if isinstance(node, dict):
                node = type(node)({key: visit(each, (*path, key)) for key, each in node.items()})
            elif isinstance(node, list | tuple):
                node = type(node)(visit(each, (*path, index)) for index, each in enumerate(node))
            return objects[path] if path in objects and _copy_into(objects[path], node) else node

        return {key: visit(each, (key,)) for key, each in values.items()}


def _at(node: Any, path: Path) -> Any:
    """Return what the keys in `path` lead to in nested containers, or None."""
    for key in path:
        if isinstance(node, dict):
            node = node.get(key)
        elif isinstance(node, list | tuple) and isinstance(key, int) and 0 <= key < len(node):
            node = node[key]
        else:
            return None
    return node


def _copy_into(original: Any, value: Any) -> bool:
    """Give a list, dictionary or tensor the items of `value`, and return whether that was possible."""
    match original, value:
        case list(), list():
            original[:] = value
        case dict(), dict():
            original.clear()
            original.update(value)
        case Tensor(), Tensor() if (original.shape, original.dtype) == (value.shape, value.dtype):
            try:
                if original is not value:
                    original.detach().copy_(value)
            except RuntimeError:  # it cannot be written, such as an expanded or an inference tensor
                return False
        case _:
            return False
    return True
