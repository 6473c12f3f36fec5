"""Compares lists of objects by identity. A list of `id`s is slower, since each call of `id` runs the audit hooks."""

import operator
from collections.abc import Iterable


class Identities:
    """Some objects, such as tensors. Two of these are equal if they have the very same objects in the same order."""

    __slots__ = ("_objects",)

    def __init__(self, objects: Iterable[object]) -> None:
        self._objects = list(objects)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Identities) or len(self._objects) != len(other._objects):
            return False
        return all(map(operator.is_, self._objects, other._objects, strict=True))
