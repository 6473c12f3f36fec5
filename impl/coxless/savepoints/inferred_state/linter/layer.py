"""The layer that watches the loops of a job with explicit state, and tells the launcher what they would lose."""

import sys
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any, override

from torch import nn

from coxless._internal.introspection.bytecode import assignments
from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints._internal.observers import observing
from coxless.savepoints.calls import Untracked
from coxless.savepoints.inferred_state.layer import Search
from coxless.savepoints.inferred_state.linter.watches import LoopWatch, Watch
from coxless.savepoints.inferred_state.parts.restored import used_by
from coxless.savepoints.rank.extensions.layer import Layer, Training
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.state.aliases import mutable_objects

_LINTING = "look for untracked state"


class Linter(Layer, Part):
    """Looks at each savepoint, and at the end of each loop that has trained."""

    observes = _LINTING

    def __init__(self, training: Training) -> None:
        super().__init__(training)
        self._lost: list[str] = []
        """The paths of what the inference could not carry either."""
        self._search = Search(training._replace(warn=self._note_losses))
        self._open: list[Watch] = []
        self._reported: set[str] = set()
        self._is_marked = False
        """Whether the roots are the variables of a script with `coxless.savepoint`, and not a Trainer's objects."""

    @override
    def parts(self, edits: Part, tracked: list[Part]) -> list[Part]:
        return [*super().parts(edits, tracked), self]

    @override
    def attach(self, resume: Resume | None) -> None:
        self._search.restored.find()

    @override
    def script_variables(self) -> dict[str, Any]:
        self._is_marked = True
        return self._search.script_variables()

    @override
    def watch_loop(
        self, frame: FrameType, place: tuple[int, str], left_alone: list[object], warn: Callable[..., None]
    ) -> LoopStart:
        explicit = super().watch_loop(frame, place, left_alone, warn)
        with observing(_LINTING):
            loop = self._search.watch_loop(frame, place, [*left_alone, *self._saved([])], self._note_losses)
            watch = LoopWatch(self.training, loop, explicit.variables, self._ended)
            for outer in self._open:
                outer.temporaries |= watch.temporaries
            self._open.append(watch)
            return LoopStart(*place, watch, frame)
        return explicit

    @override
    def watch_roots(self, roots: Mapping[str, object], left_alone: list[object]) -> LoopStart:
        with observing(_LINTING):
            owners = [] if self._is_marked else list(roots.values())
            loop = self._search.watch_roots(roots, [*left_alone, *self._saved(owners), *_of_the_stock_trainer(roots)])
            self._open.append(Watch(self.training, loop, owners))
        return super().watch_roots(roots, left_alone)

    def _saved(self, of_trainer: list[object]) -> Iterator[object]:
        """The named values, and the attributes that the hooks of torch and of a Trainer restore."""
        yield from (each for _, each in mutable_objects(self.training.values))
        for _, module in self.training.things.named_modules():
            yield from used_by(module, ("set_extra_state", "on_load_checkpoint"))
        for each in of_trainer:
            yield from () if isinstance(each, nn.Module) else used_by(each, ("load_state_dict", "on_load_checkpoint"))

    def _note_losses(self, *words: Any) -> None:
        self._lost += [path for path, _ in words[-1]]

    @override
    def save(self, draft: Draft) -> None:
        for watch in self._open:
            self._report(watch)

    def _ended(self, watch: Watch, *, has_trained: bool) -> None:
        if watch in self._open:
            self._open.remove(watch)
            if has_trained:
                with observing(_LINTING):
                    self._report(watch)

    def _report(self, watch: Watch) -> None:
        found = {name: f"{watch.who} changes `{name}`: {remedy}" for name, remedy in watch.findings(self._lost)}
        if new := {name: text for name, text in found.items() if name not in self._reported}:
            self._reported |= new.keys()
            self.training.client.call(Untracked(new))


def _of_the_stock_trainer(roots: Mapping[str, object]) -> Iterator[Without]:
    """The attributes that the Trainer of transformers keeps for itself."""
    if "trainer" in roots and (stock := getattr(sys.modules.get("transformers.trainer"), "Trainer", None)):
        yield Without(roots["trainer"], frozenset({"is_in_train"}).union(*assignments(stock)))
