"""Finds the iterators of the standard library that wrap a tracked loop and have a position of their own."""

import gc
import types
from collections.abc import Callable, Iterator
from typing import Any

from coxless._internal.introspection import frames
from coxless._internal.introspection.heap import instances

DEPTH = 6
_IMMUTABLE_TYPE = 1 << 8
"""A flag of types that are written in C. To ask any other for its module could run its code."""


def counting_wrapper(iterator: object, is_wanted: Callable[[type], bool]) -> str | None:
    """The name of what lies around the iterator and has a position of its own, such as `islice`, or None.

    Such objects have no frames, so this searches the heap: call it once, while the iterator is asked for an item.
    """
    between = {id(frame) for frame in frames.stack() if frames.is_generator(frame)}
    for each in instances(is_wanted):
        if not _leads_to(each, iterator, between):
            continue
        if type(each) is not zip or not all(map(_resumes, each.__reduce__()[1])):
            return type(each).__name__
    return None


def may_count(kind: type) -> bool:
    """Whether it is `zip`, or a class of `itertools`."""
    return kind is zip or (kind.__flags__ & _IMMUTABLE_TYPE != 0 and kind.__module__ == "itertools")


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
    return (kind is tuple and len(each) < 16) or issubclass(kind, enumerate | map | filter) or may_count(kind)


def _resumes(member: Iterator[Any]) -> bool:
    """Whether a member of a `zip` goes on where it was. A generator may draw from a tracked loader."""
    return type(member) is types.GeneratorType or type(member).__module__.startswith("coxless.")
