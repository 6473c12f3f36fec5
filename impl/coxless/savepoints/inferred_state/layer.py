"""The layer that finds a training's other state, and adds it to each savepoint."""

from collections.abc import Callable, Mapping
from functools import partial
from types import FrameType
from typing import Any, override

from coxless.savepoints._internal.observers import observing
from coxless.savepoints._internal.pytorch.switches import switches
from coxless.savepoints.inferred_state.handlers import InferredHandlerWrites
from coxless.savepoints.inferred_state.parts.bars import Bars, task_numbers
from coxless.savepoints.inferred_state.parts.conflicts import Conflicts
from coxless.savepoints.inferred_state.parts.dropped import Dropped
from coxless.savepoints.inferred_state.parts.heads import Heads
from coxless.savepoints.inferred_state.parts.inputs import Inputs
from coxless.savepoints.inferred_state.parts.own_checkpoints import OwnCheckpoints
from coxless.savepoints.inferred_state.parts.paths import Paths
from coxless.savepoints.inferred_state.parts.restored import Restored
from coxless.savepoints.inferred_state.parts.scope import Scope
from coxless.savepoints.inferred_state.parts.timers import Timers
from coxless.savepoints.inferred_state.parts.variables import InPlacePart, VariablesPart
from coxless.savepoints.inferred_state.script import timers
from coxless.savepoints.inferred_state.script.constants import bound_numbers, constants, unassigned
from coxless.savepoints.inferred_state.script.frame_variables import script_variables
from coxless.savepoints.inferred_state.variables.attributes import Attributes
from coxless.savepoints.inferred_state.variables.carried import Carried
from coxless.savepoints.inferred_state.variables.uncarried import Uncarried
from coxless.savepoints.rank.extensions.layer import InitialNumbers, Layer, Training
from coxless.savepoints.rank.extensions.variables import NamedNumbers
from coxless.savepoints.rank.parts.part import LoopStart, Part


class _WithNumbers(Carried):
    """A loop's variables, with the `NamedNumbers` if it is an outermost one."""

    numbers: NamedNumbers | None = None

    @override
    def state_dict(self) -> dict[str, Any]:
        with self._around():
            numbers = self.numbers.state_dict() if self.numbers else {}
        return numbers | super().state_dict()

    @override
    def load_state_dict(self, tree: Mapping[str, Any], *, only_carried: bool = False) -> None:
        super().load_state_dict(tree, only_carried=only_carried)
        if self.numbers:
            self.numbers.load_state_dict(tree)


class Search(Layer):
    """Watches all that the loops can reach, except for what the engine saves."""

    def __init__(self, training: Training) -> None:
        super().__init__(training)
        tracked = [*training.things.given, *training.tensors.parameters.values()]
        self.restored = Restored(training.things.stateful, tracked)

    @override
    def watch_loop(
        self, frame: FrameType, place: tuple[int, str], left_alone: list[object], warn: Callable[..., None]
    ) -> LoopStart:
        others, undone = self._saved_otherwise(left_alone), self.training.signals.undone
        roots = self._roots() | (task_numbers() if self.restores_variables else {})
        carried = _WithNumbers(frame, left_alone=others, warn=warn, roots=roots, alone=False, around=undone)
        carried.numbers = None if place[0] else NamedNumbers(self.training.values)
        read = partial(_constants, frame, carried.objects, others, self.training.client.began)
        groups = [group for each in self.training.things.optimizers.values() for group in each.param_groups]
        return LoopStart(*place, carried, frame, read, partial(unassigned, frame, carried.objects, [*others, *groups]))

    @override
    def watch_roots(self, roots: Mapping[str, object], left_alone: list[object]) -> LoopStart:
        others, undone = self._saved_otherwise(left_alone), self.training.signals.undone
        attributes = Attributes(
            self._roots() | {**roots}, left_alone=others, warn=self.training.warn, alone=False, around=undone
        )
        return LoopStart(0, "", attributes, None)

    def _roots(self) -> dict[str, object]:
        """A loop changes these by calling them, also if no variable names them."""
        things = self.training.things
        others = things.optimizers | things.loaders | things.stateful | things.adapters.roots()
        return {name or "model": each for name, each in things.modules.items()} | others | switches()

    def _saved_otherwise(self, left_alone: list[object]) -> list[object]:
        of_cursors = [each for feed in self.training.feeds.values() for each in feed.cursor.left_alone()]
        return [*left_alone, *of_cursors, *self.restored.left_alone, *self.training.things.adapters.left_alone()]

    @override
    def script_variables(self) -> dict[str, Any]:
        return {name: each for variables in reversed(script_variables()) for name, each in variables.items()}


class Inference(Search):
    """Saves and restores what the search finds."""

    restores_variables = True
    heads: Heads

    def __init__(self, training: Training) -> None:
        super().__init__(training)
        client, things, tensors, warn = training.client, training.things, training.tensors, training.warn
        self._scope = Scope(client, things, tensors, training.settings, training.values)
        self.heads, self._conflicts = Heads(self._scope), Conflicts(self._scope, client.rank, warn)
        uncarried = Uncarried("The training", set(map(id, things.given)), warn)
        assert isinstance(training.signals.writes, InferredHandlerWrites)
        self._dropped = Dropped(uncarried, training.signals.writes)
        self._in_place = InPlacePart(tensors, uncarried, training.signals, client, warn)

    @override
    def parts(self, edits: Part, tracked: list[Part]) -> list[Part]:
        client, tensors, warn = self.training.client, self.training.tensors, self.training.warn
        return [
            self._scope,
            edits,
            OwnCheckpoints(client, tensors, warn, self.training.installed),
            self.heads,
            self._dropped,
            self._conflicts,
            Paths(client, warn),
            Inputs(tensors, self._scope),
            VariablesPart(),
            *tracked,
            InitialNumbers(self.training.values),
            self.restored,
            self._in_place,
            Bars(),
            Timers(client, self._scope, warn),
        ]

    @override
    def carry_whole(self, names: set[str]) -> None:
        self.restored.find(carried=names)

    @override
    def bound_numbers(self, function: object) -> dict[str, Any]:
        return bound_numbers(function)

    @override
    def durations(self) -> set[str]:
        return timers.from_clocks(timers.parsed(timers.sources(self._scope.baseline)))

    @override
    def ended_at_once(self, *, has_stepped: bool) -> bool:
        return self._conflicts.ended_at_once(has_stepped=has_stepped)


def _constants(frame: FrameType, objects: Mapping[str, Any], tracked: list[object], since: float) -> dict[str, str]:
    with observing("compare the numbers of the set-up"):
        return constants(frame, objects, tracked, since)
    return {}
