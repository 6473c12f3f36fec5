"""Finds the iterators of the standard library that wrap a tracked loop and have a position of their own."""

import gc
import itertools
import types
from collections.abc import Collection, Iterator
from typing import Any, cast

from coxless._internal.introspection import frames
from coxless._internal.introspection.heap import instances

DEPTH = 6
COUNTING = (zip, *(each for each in vars(itertools).values() if type(each) is type and each.__module__ == "itertools"))
"""The classes whose objects may have a position of their own."""


def counting_wrapper(iterator: object, classes: Collection[type] = COUNTING) -> str | None:
    """The name of what lies around the iterator and has a position of its own, such as `islice`, or None.

    Such objects have no frames, so this searches the heap: call it once, while the iterator is asked for an item.
    """
    between = {id(frame) for frame in frames.stack() if frames.is_generator(frame)}
    for each in instances(*classes):
        if not _is_one_of(type(each), classes) or not _leads_to(each, iterator, between):
            continue
        if type(each) is not zip or not all(map(_resumes, cast(Any, each).__reduce__()[1])):
            return type(each).__name__
    return None


def _is_one_of(kind: type, classes: Collection[type]) -> bool:
    return type(kind) is type and kind in classes  # `in` would run the `__eq__` of another metaclass


def _leads_to(wrapper: object, iterator: object, between: set[int]) -> bool:
    layer = [wrapper]
    for _ in range(DEPTH):
        layer = gc.get_referents(*layer)
        for each in layer:
            if each is iterator or (type(each) is types.GeneratorType and id(each.gi_frame) in between):
                return True
        layer = [each for each in layer if hands_on(each)]
    return False


def hands_on(each: Any) -> bool:
    """Whether an object of the standard library may lie between a loop and its iterator."""
    kind = type(each)
    if kind is tuple:
        return len(each) < 16
    return issubclass(kind, enumerate | map | filter) or _is_one_of(kind, COUNTING)


def _resumes(member: Iterator[Any]) -> bool:
    """Whether a member of a `zip` goes on where it was. A generator may draw from a tracked loader."""
    return type(member) is types.GeneratorType or type(member).__module__.startswith("coxless.")
