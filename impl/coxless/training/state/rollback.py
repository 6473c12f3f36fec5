"""The snapshot from which a failed step is rolled back: everything that a loop body can change, except gradients."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import filterfalse
from operator import attrgetter
from typing import Any

from torch import Tensor

from coxless._internal.identity import Identities
from coxless.training.state import backup
from coxless.training.state.attributes.held import ATTRIBUTES
from coxless.training.state.object_snapshots import FrozenSnapshot, ObjectSnapshot, ValuesSnapshot
from coxless.training.state.optimizer_snapshot import OptimizerSnapshot
from coxless.training.state.structure import loose_parameters
from coxless.training.state.training_state import TrainingState

_MODE, _IS_TRAINED = map(attrgetter, ("training", "requires_grad"))


class StepSnapshot:
    """A snapshot of the training state before a loop body.

    It covers the model with its modes and plain attributes, the optimizers and schedulers, and what `DataParallel.keep`
    and `register` added. Large tensors get only checksums and, on the CPU, copy-on-write clones, until a write is seen.
    """

    def __init__(self, state: TrainingState) -> None:
        """Prepare to snapshot and roll back `state`, without taking a snapshot yet."""
        self._state = state
        self.buffers = _Buffers(state)
        self.optimizers = OptimizerSnapshot(state)
        self.weights = weights = _Weights(state)
        self._attributes = _Attributes(state)
        self._modes = _Modes(state)
        self._registered: set[str] = set()
        self._objects: list[ObjectSnapshot] = [FrozenSnapshot(state, lambda: weights.named), ValuesSnapshot(state)]
        self._parts: list[_Attributes | _Weights | _Buffers | _Modes | ObjectSnapshot] = []
        self.restores = 0
        """The number of rollbacks so far."""

    def snapshot(self, *, is_first: bool = False) -> None:
        """Snapshot what a loop body may change, replacing the previous snapshot.

        `is_first` says that no rank knows yet what the body writes. All ranks could lose their state in such a step,
        so large tensors are copied to the host, if it has room.
        """
        for name in self._state.registered.keys() - self._registered:
            told = f"what is registered as {name!r}"
            self._objects.append(ObjectSnapshot(told, self._state.registered[name], "registered", name))
            self._registered.add(name)
        # The modules are put together before they get their values. After a swap with an EMA, that has the weights'
        # memory, so they are restored before it.
        self._parts = [self._attributes, self.weights, self.buffers, self._modes, *self._objects]
        for part in self._parts:
            part.snapshot()
        self.optimizers.snapshot()
        if is_first:
            for each in self._backups():
                each.copy_to_host()

    def release(self) -> None:
        """Drop the backups and all copy-on-write clones, so that the optimizer's writes trigger no copies.

        Call it once no rollback to this snapshot can follow.
        """
        self.optimizers.release()
        for each in self._backups():
            each.release()

    def _backups(self) -> list[backup.ParameterBackup | ObjectSnapshot]:
        return [self._attributes.backup, self.weights.backup, *self._objects]

    def forget_layout(self) -> None:
        """Drop the views of tensors that are kept from step to step. Call it when a loop may have ended."""
        self._attributes.backup.forget_layout()
        self.weights.backup.forget_layout()

    def is_complete(self) -> bool:
        """Whether the snapshot can reproduce the whole state dict from before the loop body, as `put_into` needs.

        False if a parameter object was replaced, or a tensor that was too large to copy has changed. This hashes all
        such uncopied tensors.
        """
        others = self._attributes, self.weights, self.optimizers
        has_copies = all([each.can_roll_back() for each in others])  # noqa: C419  (each learns from its check)
        return has_copies and self.weights.has_same_objects() and all(each.is_complete() for each in self._objects)

    def lost(self) -> list[str]:
        """Return what a rollback cannot restore, in words for a log. This hashes all tensors that have no copy."""
        parts = {
            "a tensor that is a plain attribute of a module": self._attributes.can_roll_back(),
            "the weights": self.weights.can_roll_back(),
            "the optimizer's state": self.optimizers.can_roll_back(),
            **{each.told: each.can_roll_back() for each in self._objects},
        }
        return [told for told, can_roll_back in parts.items() if not can_roll_back]

    def roll_back(self) -> None:
        """Restore the training state from the snapshot. What `lost` names stays changed."""
        self.optimizers.roll_back()
        for part in self._parts:
            part.roll_back()
        self._state.invalidate_structure()
        self.restores += 1

    def put_into(self, state: dict[str, Any]) -> None:
        """Overwrite the entries of `state`, from `TrainingState.state_dict`, with their values in the snapshot.

        The live training state stays as it is. A tensor of which the snapshot has no copy keeps its present value.
        """
        with self.weights.trained_as_before() as has_changed, self.optimizers.as_before() as has_changed_too:
            if has_changed or has_changed_too:
                state.clear()
                state.update(self._state.state_dict())
                self.optimizers.put_into(state)
            for part in self._parts:
                part.put_into(state)

    def note_writes(self) -> None:
        """Look for writes by the loop body to tensors that were too large to copy, so that later snapshots copy them.

        It goes by version counters, and in a process's first steps also by checksums.
        """
        self._attributes.note_writes()
        self.weights.note_writes()
        self.optimizers.note_writes()
        for part in self._objects:
            part.note_writes()

    def forget_digests(self) -> None:
        """Drop the checksums and copy-on-write clones of large frozen parameters, kept values and registered objects.

        Call it after loading a state dict. The load would otherwise count as a write by the script, after which later
        snapshots copy those tensors. Take a new snapshot before the next rollback.
        """
        for part in self._objects:
            part.forget_digests()


class _Tensors:
    """The snapshot of some tensors. If they are large and on a GPU, they are copied only after a write was seen."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self.backup = backup.ParameterBackup()
        self._is_written = False
        self._steps = 0

    def _take(self, tensors: Sequence[Tensor]) -> None:
        self._steps += 1
        self.backup.take(tensors, most_on_device=math.inf if self._is_written else backup.DEVICE_WEIGHTS)

    def note_writes(self) -> None:
        self._is_written |= self.backup.has_counted_writes()
        if self._steps <= backup.FIRST_STEPS:  # version counters miss a write through `.data`, so compare checksums
            self.can_roll_back()

    def can_roll_back(self) -> bool:
        """Whether each tensor has a copy or an unchanged checksum. After a write, later snapshots copy them all."""
        is_written = self.backup.is_written()
        self._is_written |= is_written
        return self.backup.has_host_copies or not is_written


class _Attributes(_Tensors):
    """The snapshot of the modules' plain attributes, submodules and hooks."""

    def snapshot(self) -> None:
        self._take(self._state.attributes.snapshot())

    def roll_back(self) -> None:
        self._state.attributes.roll_back()
        self.backup.restore()

    def put_into(self, state: dict[str, Any]) -> None:
        state.pop(ATTRIBUTES, None)
        state.update(self._state.attributes.earlier_state(self.backup.earlier()))


class _Weights(_Tensors):
    """The snapshot of the trained parameters, and of which are trained. A loop body may clamp them, or swap them."""

    def __init__(self, state: TrainingState) -> None:
        super().__init__(state)
        self.named: Mapping[str, Tensor] = {}
        """All parameters of the model at the last snapshot, the frozen ones too."""
        self._all: list[Tensor] = []  # with those of the optimizer
        self._trained: list[bool] = []
        self._held: list[Tensor] = []

    def snapshot(self) -> None:
        self.named = self._state.contents.parameters()
        parameters = [*self.named.values(), *self._state.parameters()]
        trained = list(map(_IS_TRAINED, parameters))
        if trained != self._trained or Identities(parameters) != Identities(self._all):
            held = dict(zip(map(id, parameters), parameters, strict=True))
            for frozen in filterfalse(_IS_TRAINED, self.named.values()):  # `FrozenSnapshot` has those
                held.pop(id(frozen), None)
            self._all, self._trained, self._held = parameters, trained, list(held.values())
        self._take(self._held)

    def has_same_objects(self) -> bool:
        now = self._state.contents.parameters()
        return all(now.get(name) is each for name, each in self.named.items())

    def _toggled(self) -> list[Tensor]:
        """Return the parameters whose `requires_grad` differs from the snapshot."""
        wholes = (getattr(each, "whole", each) for each in self._all)  # a shard follows its DTensor
        pairs = zip(wholes, self._trained, strict=True)
        return list({id(each): each for each, trained in pairs if each.requires_grad != trained}.values())

    @contextmanager
    def trained_as_before(self) -> Iterator[bool]:
        """Give the parameters the snapshot's `requires_grad` within this block. Yield whether any had another."""
        _toggle(toggled := self._toggled())
        try:
            yield bool(toggled)
        finally:
            _toggle(toggled)

    def roll_back(self) -> None:
        for each in (toggled := self._toggled()):
            each.grad = None
        _toggle(toggled)
        self.backup.restore()

    def put_into(self, state: dict[str, Any]) -> None:
        loose = loose_parameters(self._state.model, self._state.optimizer)
        named = {name: each for name, each in self.named.items() if name in state["model"]}
        self.backup.put_into(state["model"], named)
        self.backup.put_into(state.get("parameters", {}), loose)


def _toggle(parameters: list[Tensor]) -> None:
    for each in parameters:
        each.requires_grad_(not each.requires_grad)


class _Modes:
    """The snapshot of whether each module is in training or in eval mode."""

    def __init__(self, state: TrainingState) -> None:
        self._contents = state.contents

    def snapshot(self) -> None:
        self._modules = self._contents.modules()
        self._kept = list(map(_MODE, self._modules))

    def roll_back(self) -> None:
        for module, training in zip(self._modules, self._kept, strict=True):
            if module.training != training:
                module.training = training

    def put_into(self, state: dict[str, Any]) -> None:
        kept = dict(zip(map(id, self._modules), self._kept, strict=True))
        named = self._contents.model.named_modules()
        state["modes"] = {name: kept.get(id(module), module.training) for name, module in named}


class _Buffers:
    def __init__(self, state: TrainingState) -> None:
        self._state = state

    def snapshot(self) -> None:
        self.kept = self._state.buffers_now()

    def roll_back(self) -> None:
        self.kept.restore()

    def put_into(self, state: dict[str, Any]) -> None:
        self.kept.put_into(state["model"], state["buffers"])
