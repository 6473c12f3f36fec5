"""Finds objects that no known variable leads to."""

import gc
from collections.abc import Callable
from itertools import compress
from typing import Any


def instances(is_wanted: Callable[[type], bool]) -> list[Any]:
    """The objects of these classes that the garbage collector knows. It runs no Python code for each object."""
    everything = gc.get_objects()
    try:
        wanted = set(filter(is_wanted, set(map(type, everything))))
        return list(compress(everything, map(wanted.__contains__, map(type, everything)))) if wanted else []
    except TypeError:  # a metaclass has made a class unhashable
        return [each for each in everything if is_wanted(type(each))]
