"""Tells the trainings of a script apart, since after a restart it may skip those that it has finished.

A training is known by the variables of the `for` statements around it, and by the calls that lead to it. A call that
the user has edited, or one in another branch of an `if`, still leads to the same training.
"""

import dataclasses
import linecache
import logging
import sys
from argparse import Namespace
from collections import Counter
from collections.abc import Mapping
from pathlib import PurePath
from types import CodeType, FrameType, FunctionType, SimpleNamespace
from typing import Any, Self

import xxhash
from torch import Tensor

from coxless._internal.introspection.frames import module_of
from coxless._internal.introspection.packages import is_installed
from coxless._internal.trees.checksum import checksum
from coxless.savepoints._internal.introspection.libraries import is_script, script_frames
from coxless.savepoints.inferred_state.script.flow import flow_of
from coxless.savepoints.inferred_state.script.frame_variables import loop_targets, read
from coxless.savepoints.inferred_state.script.liveness import targets_at
from coxless.savepoints.rank.extensions.sites import Site

logger = logging.getLogger(__name__)

_SHOWN = 60
_DEEPEST = 6


class InferredSite(Site):
    """A site that is known by the script's loops and calls."""

    @classmethod
    def here(cls, number: int) -> Self:
        """That of the caller."""
        label = _label(loop_targets())
        calls = [(each.f_code.co_qualname, _calls(each.f_code).get(_index(each), "")) for each in script_frames()]
        return cls(label, calls[::-1], 0, number)

    def is_at(self, address: str) -> bool:
        """Whether a savepoint's training is this one. Call it from where this was made."""
        saved = self.at(address)
        if not self._has_calls_of(saved):
            return False
        if saved.label != self.label:
            if saved.label not in _legacy_labels(saved):
                return False
            logger.warning(
                "The savepoint does not name all variables of the loops, so %s resumes it by its order. "
                "If the script skips finished trainings, that is another training's state: stop, and let it skip none.",
                self,
            )
        return True

    def _has_calls_of(self, saved: Self) -> bool:
        for (function, call), own, frame in zip(saved.calls, self.calls, script_frames()[::-1], strict=False):
            if (function, call) != own:
                return function != own[0] or not _runs_beside(frame, call)
        return True


def _label(targets: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={_shown(value)}" for name, value in targets.items())


def _legacy_labels(saved: Site) -> list[str]:
    """The labels that earlier releases would have given this site.

    Up to 0.6.0 they lack the frames of an installed project, and in 0.4.0 what an inlined comprehension has or hides.
    On Python 3.12 one at the top level hid no globals.
    """
    frames = script_frames()
    seen = [each for each in frames if module_of(each) == "__main__" or not is_installed(each.f_globals)]
    frames = seen if len(saved.calls) == len(seen) else frames
    return [_label_of(frames, inlined=inlined, hides=hides) for inlined in (True, False) for hides in (True, False)]


def _label_of(frames: list[FrameType], *, inlined: bool, hides: bool) -> str:
    found: dict[str, Any] = {}
    for frame in frames:
        names = targets_at(frame.f_code, frame.f_lasti, inlined=inlined)
        found = read(frame, [each for each in names if each in frame.f_locals or not hides]) | found
    return _label(found)


def _index(frame: FrameType) -> int:
    return flow_of(frame.f_code).index(frame.f_lasti)


def _calls(code: CodeType) -> dict[int, str]:
    """By instruction: a digest of the call's lines, and its number among the calls that read alike."""
    lines, nodes = linecache.getlines(code.co_filename), flow_of(code).nodes
    spans = {index: node.span for index, node in enumerate(nodes) if "CALL" in node.opname and node.span}
    names, seen = {}, Counter[str]()
    for span in sorted(set(spans.values())):
        text = "".join("".join(lines[span[0][0] - 1 : span[1][0]]).split())
        seen[text] += 1
        names[span] = f"{xxhash.xxh32_hexdigest(ascii(text).encode())} {seen[text]}"
    return {index: names[span] for index, span in spans.items()}


def _runs_beside(frame: FrameType, call: str) -> bool:
    """Whether the frame's code still has that call, and can make both it and the present one."""
    flow, index = flow_of(frame.f_code), _index(frame)
    others = [each for each, name in _calls(frame.f_code).items() if name == call]
    return any(each in flow.leading_to(index) or index in flow.leading_to(each) for each in others)


def _shown(value: object) -> str:
    text = ascii(_plain(value, 0))
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}... {xxhash.xxh32_hexdigest(text.encode())}"


def _plain(value: Any, depth: int) -> object:
    """Of a config or a split all values count. Of any other object only its class does: it may hold the time."""
    kind = type(value)
    if value is None or kind in (int, float, str, bool, range):
        return value
    if isinstance(value, PurePath | type | FunctionType):
        return str(value) if isinstance(value, PurePath) else value.__qualname__
    if isinstance(value, Tensor) or (kind.__module__ == "numpy" and hasattr(value, "shape")):
        return f"{checksum(value, thorough=True)[0]:x}" if value.shape else value.item()
    is_own = dataclasses.is_dataclass(kind) and is_script(vars(sys.modules.get(kind.__module__, sys)), "__main__")
    if isinstance(value, Namespace | SimpleNamespace) or is_own:
        value = getattr(value, "__dict__", {})
    if depth < _DEEPEST and isinstance(value, Mapping):
        return {str(key): _plain(each, depth + 1) for key, each in value.items()}
    if depth < _DEEPEST and isinstance(value, list | tuple):
        return [_plain(each, depth + 1) for each in value]
    return kind.__name__
