"""What the samplers, the dataset and the collate function of a loader hold, as far as the order of a pass needs it.

A pass is resumed by running it again, from what they held when it began: a list that `__iter__` shuffles in place,
the weights of a sampler, or the attributes with which the workers were forked.
"""

import ctypes
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, override

from torch import Tensor, nn

from coxless.savepoints._internal.introspection.kinds import Kind
from coxless.savepoints.inferred_state.variables.attributes import Attributes
from coxless.savepoints.rank.extensions.data import Contents, StreamFunctions, WorkerContents
from coxless.savepoints.rank.loading.anatomy import Anatomy


def watch_without_models(
    roots: Mapping[str, object], left_alone: list[object], warn: Callable[..., None]
) -> Attributes:
    """Return `Attributes` of the roots that leave out the modules with parameters, which the training changes."""
    watch = partial(Attributes, roots, warn=warn, alone=False, lasting=True)
    attributes = watch(left_alone=left_alone)
    modules = attributes.carrier.baseline.modules.values()
    models = [each for each in modules if next(each.parameters(), None) is not None]
    return watch(left_alone=[*left_alone, *models]) if models else attributes


class InferredContents(Contents):
    """Watches all that a loader reaches. It gives no warnings: the loop around the loader watches the same objects."""

    def __init__(self, parts: Anatomy, left_alone: list[object]) -> None:
        """left_alone: what the cursor restores."""
        roots: dict[str, object] = {}
        if parts.workers or parts.stream:
            roots = {"dataset": parts.dataset, "collate_fn": getattr(parts.base, "collate_fn", None)}
        elif parts.is_sampled_by_torch:  # A dataset that caches its samples would be copied once more.
            left_alone = [*left_alone, parts.dataset]
        roots["sampler"] = parts.samplers[0]
        self._attributes = watch_without_models(roots, left_alone, lambda *_: None)

    @staticmethod
    def counted_within(parts: Anatomy) -> dict[str, object]:
        """Return none: their counters are watched with all else that the loader reaches."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return what has changed since this was made."""
        return self._attributes.state_dict()

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Undo `state_dict`. None changes nothing."""
        if state is not None:
            self._attributes.load_state_dict(state)

    def changed_for_workers(self) -> str:
        """Return the paths of what has changed and is not shared with running workers, for a message."""
        changes = self._attributes.carrier.baseline.changes()
        private = [
            each.path
            for each in changes
            if each.kind is not Kind.CELL and not (isinstance(each.value, Tensor) and each.value.is_shared())
        ]
        return ", ".join(f"`{path}`" for path in private if path.startswith(("dataset", "collate_fn")))


class InferredWorkerContents(WorkerContents):
    """Watches all that a worker's dataset and collate function reach."""

    def __init__(self, owners: Mapping[str, object]) -> None:
        reachable = Attributes(owners, warn=lambda *_: None, alone=False, lasting=True).reached()
        shared = list(filter(_is_the_scripts, reachable.values()))
        self._attributes = Attributes(owners, left_alone=shared, warn=self._note, lasting=True)

    def _note(self, *words: Any) -> None:
        self.lost = self.lost or words[-1][0][0]

    @override
    def state_dict(self) -> dict[str, Any]:
        return self._attributes.state_dict()

    @override
    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._attributes.load_state_dict(state)


def _is_the_scripts(value: object) -> bool:
    """Whether the training process has its state: a worker must not write an earlier value into shared memory."""
    if isinstance(value, Tensor):
        return bool(value.is_shared())
    if isinstance(value, nn.Module):
        return next(value.parameters(), None) is not None
    return isinstance(value, ctypes._SimpleCData | ctypes.Array) or type(value).__module__.startswith("multiprocessing")


class InferredStreamFunctions(StreamFunctions):
    """Watches all that the functions reach."""

    def __init__(self, functions: Mapping[str, object], left_alone: list[Any]) -> None:
        lost: list[tuple[str, str]] = []
        try:
            self._carrier = carrier = watch_without_models(
                functions, left_alone, lambda *words: lost.extend(words[-1])
            ).carrier
            for path, value in carrier.baseline.objects.items():
                carrier.note_position(path, value)
            carrier.uncarried.tell()
        except RuntimeError as error:  # a thread of the stream has changed a container meanwhile
            self.obstacle = f"its functions keep state ({error})"
        if lost:
            self.obstacle = "its functions use `{}`, {}".format(*lost[0])

    @override
    def changed(self) -> str:
        return next((each.path for each in self._carrier.baseline.changes()), "")
