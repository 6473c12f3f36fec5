"""The extension points that add parts to a savepoint."""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

from coxless._internal.state.values import Values
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.extensions.variables import NamedNumbers, Variables
from coxless.savepoints.rank.loops.engine import HeadEdits
from coxless.savepoints.rank.loops.feeds import Feed
from coxless.savepoints.rank.loops.position import RANGE
from coxless.savepoints.rank.parts.part import LoopStart, Part, Resume
from coxless.savepoints.rank.signals import Signals
from coxless.savepoints.rank.state.settings import Settings
from coxless.savepoints.rank.state.tensors import Tensors
from coxless.savepoints.rank.state.things import Things


class Training(NamedTuple):
    """What the engine shows a layer of one training."""

    client: Client
    things: Things
    tensors: Tensors
    settings: Settings
    values: Values
    feeds: Mapping[int, Feed]
    signals: Signals
    warn: Callable[..., None]
    installed: ExitStack
    """Is closed at the end of the training."""


class Layer:
    """Saves more of a training than its tracked objects. The base adds nothing."""

    restores_variables = False
    heads: HeadEdits

    def __init__(self, training: Training) -> None:
        self.training, self.heads = training, HeadEdits()

    def parts(self, edits: Part, tracked: list[Part]) -> list[Part]:
        """Return these parts of the engine with the layer's own, in the order in which they pass each phase."""
        return [edits, *tracked, InitialNumbers(self.training.values)]

    def watch_loop(
        self, frame: FrameType, place: tuple[int, str], left_alone: list[object], warn: Callable[..., None]
    ) -> LoopStart:
        """Watch a loop that begins in this frame. place: its depth and its name."""
        from coxless._internal.introspection.carried.source import read_by_loop  # only explicit state loads it

        variables = Variables({}, warn=warn) if place[0] else NamedNumbers(self.training.values)
        return LoopStart(*place, variables, frame, readable=partial(read_by_loop, frame))

    def watch_roots(self, roots: Mapping[str, object], left_alone: list[object]) -> LoopStart:
        """Watch the objects of a framework whose loop begins."""
        return LoopStart(0, "", Variables({}, warn=self.training.warn), None)

    def script_variables(self) -> dict[str, Any]:
        """Return the variables of the script's running functions."""
        return {}

    def carry_whole(self, names: set[str]) -> None:
        """Watch all attributes of these tracked objects, whatever their `load_state_dict` restores."""

    def bound_numbers(self, function: object) -> dict[str, Any]:
        """Return the numbers that a schedule's function has besides its arguments, by name."""
        keywords = function.keywords if isinstance(function, partial) else {}
        return {name: each for name, each in keywords.items() if type(each) in (int, float)}

    def durations(self) -> set[str]:
        """Return the names whose values the script computes from a clock."""
        return set()

    def ended_at_once(self, *, has_stepped: bool) -> bool:
        """Log the restored values that may have ended a resumed training, and return whether there are any."""
        return False


class InitialNumbers(Part):
    """Keeps the named numbers at their initial values until the loops begin, if the outermost loop is a pass.

    No tracked loop counts the epochs then, and `while state.step < n` has to lead back to that pass.
    """

    def __init__(self, values: Values) -> None:
        self._numbers = NamedNumbers(values)
        self._initial = self._numbers.state_dict()

    def load(self, resume: Resume) -> None:
        """Take back what `track` has just restored."""
        if any(RANGE not in loop["address"] for loop in resume.own["loops"][:1]):
            self._numbers.load_state_dict(self._initial)


class Files(Part):
    """Follows what the script does to its own files, through all trainings of a session. The base does not."""

    def __init__(self, client: Client) -> None:
        """client: that of the session."""

    def installed(self) -> AbstractContextManager[None]:
        """Return the context of the session."""
        return nullcontext()

    def wrote(self, path: str) -> None:
        """Note a file of `torch.save`."""
