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


def lost_position(value: Any, tracked: Collection[int]) -> str | None:
    """Says what the value is, if it has a position that another entry does not find again.

    tracked: the `id` of each object that resumes by itself.
    """
    if isinstance(value, io.IOBase):
        harmless = value.closed or value in (sys.stdout, sys.stderr) or "a" in str(getattr(value, "mode", ""))
        return None if harmless else "an open file"
    if not hasattr(type(value), "__next__") or _is_fed(value, tracked):
        return None
    return "an iterator"


def _is_fed(iterator: Any, tracked: Collection[int]) -> bool:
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
