"""Iterators and files, whose position no tree can hold."""

from __future__ import annotations

import gc
import io
import sys
import types
from collections.abc import Collection
from typing import Any

from coxless.training.elastic.variables.frames import package_of

_DEPTH, _WIDTH = 5, 2000
"""Of the search for a tracked loader within an iterator."""


def has_position(value: Any) -> bool:
    """Whether it is an iterator, as a file is."""
    return hasattr(type(value), "__next__")


def describe(iterator: Any) -> str:
    """Says what it is."""
    return "an open file" if isinstance(iterator, io.IOBase) else "an iterator"


def resumes(iterator: Any, tracked: Collection[int]) -> bool:
    """Whether another entry finds the position again: it is the end of a file, or that of a tracked loader.

    tracked: the `id` of each object that resumes by itself.
    """
    if isinstance(iterator, io.IOBase):
        return iterator.closed or iterator in (sys.stdout, sys.stderr) or "a" in str(getattr(iterator, "mode", ""))
    layer = [iterator]
    for _ in range(_DEPTH):
        for each in layer:
            if id(each) in tracked or str(type(each).__module__).partition(".")[0] == "coxless":
                return True
            if isinstance(each, types.GeneratorType) and (
                each.gi_running or (each.gi_frame and package_of(each.gi_frame.f_globals) == "coxless")
            ):
                return True
        code = (type, types.ModuleType, types.FunctionType, types.CodeType, types.FrameType)
        layer = [each for each in gc.get_referents(*layer)[:_WIDTH] if not issubclass(type(each), code)]
    return False
