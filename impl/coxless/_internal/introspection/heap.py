"""Finds objects that no known variable leads to.

The garbage collector also lists what other threads are still building. CPython resizes a tuple only while it has one
reference, so a thread in `tuple(generator)` gets a SystemError if it runs while such a list exists. Use the functions
here, and never `gc.get_objects` or `gc.get_referrers`.
"""

import gc
import operator
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import compress
from typing import Any

from coxless._internal.garbage import no_garbage_collection

_identity = object.__hash__
"""Of a class. `hash` could run the code of a metaclass, and `id` that of an audit hook."""


def instances(*classes: type) -> list[Any]:
    """The objects of these classes and their subclasses that the garbage collector knows."""
    return _select(gc.get_objects, classes)


def referrers(target: object, *classes: type) -> list[Any]:
    """Those of `instances` that refer to the target."""
    return _select(partial(gc.get_referrers, target), classes)


def _select(search: Callable[[], list[Any]], classes: tuple[type, ...]) -> list[Any]:
    """Search, filter and drop the rest within one call into C. It runs no Python code, so it keeps the GIL."""
    family = list(classes)
    for each in family:
        family += type.__subclasses__(each)
    everything: list[Any] = []
    found: list[Any] = []
    is_wanted = map(set(map(_identity, family)).__contains__, map(_identity, map(type, everything)))
    steps: tuple[Callable[[], object], ...] = (
        partial(deque, map(everything.extend, map(operator.call, [search])), 0),
        partial(found.extend, compress(everything, is_wanted)),
        everything.clear,
    )
    with no_garbage_collection():  # a finalizer could release the GIL
        deque(map(operator.call, steps), 0)
    return found
