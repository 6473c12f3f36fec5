"""State that is not carried, and the warnings that name it."""

import gc
import io
import re
import sys
import types
from collections.abc import Callable, Collection, Mapping
from typing import Any

from torch import Tensor, nn

from coxless._internal.introspection.frames import package_of
from coxless.savepoints._internal.introspection.kinds import Kind, kind_of
from coxless.savepoints.inferred_state.script.flow import globals_read
from coxless.savepoints.rank.extensions.variables import Findings
from coxless.savepoints.rank.inexact import Inexact

_DEPTH, _WIDTH = 5, 2000
"""Of the search for a tracked loader within an iterator."""
_ADVICE = {
    ": |^assigned together": "",
    "an open file": "Read it before the loop, or seek before each read and declare it.",
    "iterator|reads ahead": "Pass its loader to coxless.track().",
    "this time": "Let each start build it in the same way.",
    "^a (function|method|partial|new |layer)|from before the loop": (
        "Make it before the loop, and let it decide by the number of the epoch or the step."
    ),
    "": "Keep it in numbers, tensors and containers, or pass an object whose state_dict() has it to coxless.track().",
}
"""By the first pattern that is found in a reason. A reason with a colon has its own."""
_LOST = Inexact(
    "%s cannot carry %s If the training does not depend on it, or each start makes it again, declare it: a variable "
    'with state.local("name") before the loop, an attribute with not_carried = ("name",) in its class.'
)
_WRITTEN = "a file that it only writes: open a log with mode 'a'"
_HARMLESS = re.compile(f"{_WRITTEN}|does not show whether it changes|a lazy import|a writable mapping")
"""The reasons from which it does not follow that the training loses anything."""
_BEFORE_A_VOWEL = re.compile(r"^a (?=[aeioAEIO]|[uU](?!s|ni|i|U)|nd|[FHLMNRSX][A-Z])")


class Losses(Findings):
    """Paths and reasons, as the end of a warning."""

    def __str__(self) -> str:
        names = ", ".join(f"`{path}` ({_BEFORE_A_VOWEL.sub('an ', what)})" for path, what in self)
        advice = dict.fromkeys(next(_ADVICE[key] for key in _ADVICE if re.search(key, what)) for _, what in self)
        effect = "" if all(_HARMLESS.search(what) for _, what in self) else ", so results can differ"
        return " ".join([f"{names}. After a fault that begins anew{effect}.", *filter(None, advice)])


class Uncarried:
    """Collects what is not carried, and names each path once.

    Args:
        who: The subject of the warning, such as "The loop at train.py:20".
        tracked: The `id` of each object that resumes by itself.
        warn: Called like `Logger.warning`.
    """

    def __init__(self, who: str, tracked: Collection[int], warn: Callable[..., None]) -> None:
        self._who, self._tracked, self._warn = who, tracked, warn
        self._reasons: dict[str, str] = {}
        self._told = 0
        self.unrestored: dict[str, object] = {}
        """The paths of the saved values that could not be restored."""
        self.unnamed: dict[str, object] = {}
        """The saved variables and attributes that the script no longer has, with their trees."""

    def resumes(self, value: Any) -> bool:
        """Whether it is an iterator whose position a restart finds again."""
        return has_position(value) and _resumes(value, self._tracked)

    def add(self, path: str, reason: object, value: Any = None) -> None:
        """Notes a path, unless its value resumes."""
        if path in self._reasons or self.resumes(value):
            return
        if isinstance(value, io.IOBase):
            reason = "an open file" if value.readable() else _WRITTEN
        elif has_position(value):
            reason = "an iterator"
        self._reasons[path] = str(reason)

    def add_unrestored(self, path: str, reason: object) -> None:
        """Notes a saved value that cannot be restored."""
        self.unrestored[path] = None
        self.add(path, reason)

    def tell(self) -> None:
        """Warns of the paths that were added since the last call."""
        if new := list(self._reasons.items())[self._told :]:
            self._told = len(self._reasons)
            if harmless := Losses(each for each in new if _HARMLESS.search(each[1])):
                self._warn("%s cannot carry %s", self._who, harmless)
            if lost := Losses(each for each in new if each not in harmless):
                self._warn(_LOST, self._who, lost)


def has_position(value: Any) -> bool:
    """Whether it is a file, or an iterator whose attributes do not show where it is."""
    return hasattr(type(value), "__next__") and kind_of(type(value)) is not Kind.OBJECT


def _resumes(iterator: Any, tracked: Collection[int]) -> bool:
    """Whether a restart finds the position again: it is the end of a file, or that of a tracked loader.

    tracked: the `id` of each object that resumes by itself.
    """
    if isinstance(iterator, io.IOBase):
        return iterator.closed or iterator in (sys.stdout, sys.stderr) or "a" in str(getattr(iterator, "mode", ""))
    layer = [iterator]
    for _ in range(_DEPTH):
        for each in layer:
            if id(each) in tracked or str(type(each).__module__).partition(".")[0] == "coxless":
                return True
            if isinstance(each, types.GeneratorType) and _generator_resumes(each, tracked):
                return True
        code = (type, types.ModuleType, types.FunctionType, types.CodeType, types.FrameType)
        layer = [each for each in gc.get_referents(*layer)[:_WIDTH] if not issubclass(type(each), code)]
    return False


def _generator_resumes(generator: Any, tracked: Collection[int]) -> bool:
    """Whether it is running, is coxless's own, or has a tracked loader among the globals that it reads."""
    namespace = generator.gi_frame.f_globals if generator.gi_frame else {}
    named = (namespace[name] for name in globals_read(generator.gi_code) & namespace.keys())
    kinds = (type(each) for each in named if id(each) in tracked)
    has_loader = any(hasattr(each, "__iter__") and not issubclass(each, (nn.Module, Tensor, Mapping)) for each in kinds)
    return bool(generator.gi_running or package_of(namespace) == "coxless" or has_loader)
