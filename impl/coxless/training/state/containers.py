"""Shallow copies of dictionaries, lists and sets, from which the very same objects get their contents back."""

from collections import deque
from collections.abc import Iterable, Iterator
from operator import is_
from typing import Any

from torch import Tensor

from coxless._internal.trees.mapping import ATOMS

MUTABLE = (dict, list, set, deque)
MOST_ITEMS = 256
"""A longer container, such as a vocabulary, is not searched for further containers and tensors."""
_DEEPEST = 4

type Copied = tuple[Any, Any]
"""A container, and a dictionary or list of what it held."""


def copied(container: Any) -> Copied:
    """Return a container with a shallow copy of its contents."""
    return container, dict(container) if isinstance(container, dict) else list(container)


def has_changed(container: Any, contents: Any) -> bool:
    """Whether a container holds other objects than `contents`. It calls no `__eq__` of a tensor."""
    if len(container) != len(contents) or not all(map(is_, container, contents, strict=True)):
        return True
    return isinstance(container, dict) and not all(map(is_, container.values(), contents.values(), strict=True))


def refill(copies: Iterable[Copied]) -> None:
    """Give each container that has changed the contents of its copy."""
    for container, contents in copies:
        if has_changed(container, contents):
            container.clear()
            (container.extend if isinstance(container, list | deque) else container.update)(contents)


def parts_of(values: Iterable[object], depth: int = _DEEPEST) -> Iterator[Any]:
    """Yield the tensors and the mutable containers among `values`, and those that are nested in them."""
    for value in values:
        if type(value) in ATOMS:
            continue
        if isinstance(value, (Tensor, *MUTABLE)):
            yield value
        if depth and isinstance(value, (tuple, *MUTABLE)) and len(value) <= MOST_ITEMS:
            yield from parts_of(value.values() if isinstance(value, dict) else value, depth - 1)
