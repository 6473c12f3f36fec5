"""The snapshot from which a failed step is rolled back: everything that a loop body can change, except gradients."""

import copy
import logging
import math
import zlib
from collections.abc import Collection, Iterator, Mapping
from itertools import filterfalse
from operator import attrgetter
from typing import Any

from torch import Tensor

from coxless._internal.identity import Identities
from coxless._internal.pytorch.private import version_of
from coxless._internal.state.originals import IN_PLACE, Places
from coxless._internal.trees.mapping import copy_of
from coxless._internal.trees.packing import pack
from coxless._internal.trees.subclasses import copy_inner
from coxless.training.divergence.writes import WatchedTensor, addresses_of, can_be_watched, key_of
from coxless.training.state.backup import ParameterBackup, copy_on_write, end_copy_on_write, shares_memory
from coxless.training.state.flat_groups import layout_of
from coxless.training.state.hyperparameters import HyperparameterSnapshot
from coxless.training.state.optimizer_state import load_state, state_of
from coxless.training.state.structure import loose_parameters
from coxless.training.state.training_state import Stateful, TrainingState

logger = logging.getLogger(__name__)

SMALL = 1 << 20
"""In bytes. An object whose tensors are larger is copied in each step only after a write to it was seen."""
FROZEN_BODY = 64 << 20
"""In bytes. If the frozen parameters are larger in total, only those are copied to which a write was seen."""
DEVICE_WEIGHTS = 64 << 20
"""In bytes. If the trained parameters on a GPU are larger in total, they are copied only after a write was seen."""
_READ_PER_STEP = 4 << 20
"""The average bytes of uncopied tensors that are hashed per step, to find writes that version counters miss."""
_FIRST_STEPS, _LONGEST_PERIOD = 4, 256
"""Uncopied tensors are hashed in each of the first `_FIRST_STEPS` steps, and then at least every `_LONGEST_PERIOD`
steps. On a GPU they are hashed no more often than that."""
_MODE, _IS_TRAINED = map(attrgetter, ("training", "requires_grad"))
_NOT_PUT_BACK = (
    "a step failed that had changed %s, which is too much to be put back; the next one changes it again. Change it "
    "after the update: in an observer at 'applied'"
)


type Part = _Weights | _Buffers | HyperparameterSnapshot | _Modes | _Object
"""A part of the training state that a loop body may change. Each has `snapshot`, `roll_back` and `put_into`."""


class StepSnapshot:
    """A snapshot of the training state before a loop body.

    It covers weights, buffers, hyperparameters, train/eval modes, and what `DataParallel.keep` and `register` added.
    """

    def __init__(self, state: TrainingState) -> None:
        """Prepare to snapshot and roll back `state`, without taking a snapshot yet.

        A registered object of more than `SMALL` bytes, such as an EMA, gets only checksums and, on the CPU,
        copy-on-write clones, until a write to it is seen.
        """
        self._state = state
        self.buffers = _Buffers(state)
        self.hyperparameters = HyperparameterSnapshot(state)
        self.weights = _Weights(state)
        self._modes = _Modes(state)
        self._registered: set[str] = set()
        self._objects: list[_Object] = [_FrozenObject(state, self.weights), _Values(state)]
        self._parts: list[Part] = []
        self.restores = 0
        """The number of rollbacks so far."""

    def snapshot(self) -> None:
        """Snapshot what a loop body may change, replacing the previous snapshot.

        That is the weights, buffers, parameter group options, train/eval modes, `DataParallel.keep` values, and each
        registered object whose `state_dict` does not raise. It omits gradients, optimizer state and the scheduler.
        """
        for name in self._state.registered.keys() - self._registered:
            told = f"what is registered as {name!r}"
            self._objects.append(_Object(told, self._state.registered[name], "registered", name))
            self._registered.add(name)
        # The weights are restored first: after a swap with an EMA, the EMA has their memory.
        self._parts = [self.weights, self.buffers, self.hyperparameters, self._modes, *self._objects]
        for part in self._parts:
            part.snapshot()

    def release(self) -> None:
        """Drop the parameters' backup and all copy-on-write clones, so that the optimizer's writes trigger no copies.

        Call it once no rollback to this snapshot can follow.
        """
        self.weights.release()
        for part in self._objects:
            part.release()

    def is_complete(self) -> bool:
        """Whether the snapshot can reproduce the whole state dict from before the loop body, as `put_into` needs.

        False if a parameter object was replaced, or a tensor that was too large to copy has changed. This hashes all
        such uncopied tensors.
        """
        return self.weights.is_complete() and all(part.is_complete() for part in self._objects)

    def can_roll_back(self) -> bool:
        """Whether a rollback would undo all writes: each tensor has a copy, or is unchanged going by its checksum.

        This hashes all tensors that have no copy.
        """
        return self.weights.can_roll_back() and all(part.is_complete() for part in self._objects)

    def changes(self, *, lasting: bool) -> set[str]:
        """Return which of hyperparameters, weights and train/eval modes differ from the snapshot, in words for a log.

        It serves to warn of a change that a rollback undoes and the retry does not repeat. Weights (those with a backup
        copy) and modes are checked only with `lasting`. Pass True if the loop body ran to its end: a body that was cut
        short may have been about to restore them.
        """
        found = {"a hyperparameter, such as the learning rate": self.hyperparameters.changed()}
        if lasting:
            found |= {"the weights": self.weights.changed(), "train() or eval() of a module": self._modes.changed()}
        return {name for name, changed in found.items() if changed}

    def roll_back(self) -> None:
        """Restore the training state from the snapshot, as far as it has copies.

        A changed tensor that was too large to copy stays changed, with a warning. If it belongs to a registered object,
        none of that object is restored. The frozen parameters count as one such object up to `FROZEN_BODY` bytes.
        """
        for part in self._parts:
            part.roll_back()
        self.restores += 1

    def put_into(self, state: dict[str, Any]) -> None:
        """Overwrite the entries of `state`, from `TrainingState.state_dict`, with their values in the snapshot.

        The live training state stays as it is. A tensor of which the snapshot has no copy keeps its present value.
        """
        for part in self._parts:
            part.put_into(state)

    def note_writes(self) -> None:
        """Look for writes by the loop body to tensors that were too large to copy, so that later snapshots copy them.

        It goes by version counters, and in the first `_FIRST_STEPS` steps also by the trained parameters' checksums.
        """
        self.weights.note_writes()
        for part in self._objects:
            part.note_writes()

    def forget_digests(self) -> None:
        """Drop the checksums and copy-on-write clones of large frozen parameters, kept values and registered objects.

        Call it after loading a state dict. The load would otherwise count as a write by the script, after which later
        snapshots copy those tensors. Take a new snapshot before the next rollback.
        """
        for part in self._objects:
            part.forget_digests()

    def settings(self) -> dict[str, Any]:
        """Return the optimizer's `HYPERPARAMETERS` and the `DataParallel.keep` values, which all ranks must share."""
        values = {"values": self._state.values.state_dict(), IN_PLACE: self._state.values_in_place()}
        return {"hyperparameters": self.hyperparameters.now(), **values}

    def settings_digest(self) -> int:
        """Return a 32-bit checksum of the optimizer's `HYPERPARAMETERS` and the `DataParallel.keep` values.

        To avoid a device sync, it skips a hyperparameter that is a tensor, and the contents of kept tensors.
        """
        plain, values = self.hyperparameters.without_tensors(), self._state.values.state_dict()
        return zlib.crc32(f"{plain}{pack(values)[0] if values else ''}".encode())

    def take_settings(self, settings: dict[str, Any]) -> None:
        """Adopt the optimizer hyperparameters and `DataParallel.keep` values from another rank's `settings()`."""
        self.hyperparameters.assign(settings["hyperparameters"])
        self._state.load_values(settings["values"], settings[IN_PLACE])


class _Weights:
    """The snapshot of the trained parameters. A loop body may clamp them, or swap in others for an evaluation."""

    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._backup = ParameterBackup()
        self.named: Mapping[str, Tensor] = {}
        """All parameters of the model at the last snapshot, the frozen ones too."""
        self._key: object = None  # the parameters, and which are trained, for which `_held` was listed
        self._held: list[Tensor] = []
        self._is_written = False
        self._steps = 0

    def snapshot(self) -> None:
        self.named, self._steps = self._state.contents.parameters(), self._steps + 1
        parameters = [*self.named.values(), *self._state.parameters()]
        trained = list(map(_IS_TRAINED, self.named.values()))
        if (key := (Identities(parameters), trained)) != self._key:
            held = dict(zip(map(id, parameters), parameters, strict=True))
            for frozen in filterfalse(_IS_TRAINED, self.named.values()):  # `_FrozenObject` snapshots those
                held.pop(id(frozen), None)
            self._key, self._held = key, list(held.values())
        self._backup.take(self._held, most_on_device=math.inf if self._is_written else DEVICE_WEIGHTS)

    def release(self) -> None:
        self._backup.release()

    def forget_layout(self) -> None:
        """Drop the views of the parameters that are kept from step to step. Call it when a loop may have ended."""
        self._backup.forget_layout()

    def note_writes(self) -> None:
        self._is_written |= self._backup.has_counted_writes()
        if self._steps <= _FIRST_STEPS:  # version counters miss a write through `.data`, so compare checksums
            self.can_roll_back()

    def can_roll_back(self) -> bool:
        """Whether each trained parameter has a copy or an unchanged checksum. If not, later snapshots copy them all."""
        complete = self._backup.is_complete()
        self._is_written |= not complete
        return complete

    def is_complete(self) -> bool:
        now = self._state.contents.parameters()
        return self.can_roll_back() and all(now.get(name) is each for name, each in self.named.items())

    def changed(self) -> bool:
        return self._backup.has_changes()

    def roll_back(self) -> None:
        if not self.can_roll_back():
            logger.warning(_NOT_PUT_BACK, "the weights")
        self._backup.restore()

    def put_into(self, state: dict[str, Any]) -> None:
        named = {name: each for name, each in self.named.items() if name in state["model"]}
        self._backup.put_into(state["model"], named)
        self._backup.put_into(state.get("parameters", {}), loose_parameters(self._state.model, self._state.optimizer))


class _Modes:
    """The snapshot of whether each module is in training or in eval mode."""

    def __init__(self, state: TrainingState) -> None:
        self._contents = state.contents

    def snapshot(self) -> None:
        self._modules = self._contents.modules()
        self._kept = list(map(_MODE, self._modules))

    def changed(self) -> bool:
        return list(map(_MODE, self._modules)) != self._kept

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


class _Frozen:
    """The frozen parameters as a state dict. A loop body may change them, as for a teacher that follows the model."""

    def __init__(self, state: TrainingState, weights: _Weights) -> None:
        self._contents, self._weights = state.contents, weights

    def state_dict(self) -> dict[str, Any]:
        """Return the frozen parameters by name, out of the parameters that the last `_Weights.snapshot` has listed."""
        return {name: each.detach() for name, each in self._weights.named.items() if not each.requires_grad}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        parameters = self._contents.parameters()
        for name, value in state.items():
            own = parameters.get(name, value)
            if addresses_of(own) != addresses_of(value) and not copy_inner(own, value):
                own.detach().copy_(value)


class _Object:
    """The snapshot of an object with a state dict. Large tensors are not copied until a write to them is seen.

    On the CPU they get copy-on-write clones. A rollback hashes those without a clone in full, so it notices each change
    that it cannot undo. All other checks for writes only serve to start copying a tensor before a step fails.
    """

    independent = False
    """Whether a rollback restores the other entries of the state dict when one of them cannot be restored."""

    def __init__(self, told: str, thing: Stateful, section: str, name: str | None = None) -> None:
        self._told, self._thing, self._section, self._name = told, thing, section, name
        self.copies = False
        self._kept: dict[str, Any] | None = None
        self._shared: dict[object, WatchedTensor] = {}  # the tensors that are not copied, by `key_of`
        self._clones: dict[int, tuple[Tensor, Tensor]] = {}  # by id: an uncopied tensor of `_kept`, and its clone
        self._uncloned: list[WatchedTensor] = []
        self._steps = 0

    def snapshot(self) -> None:
        self.release()
        earlier, self._kept, self._shared, self._steps = self._shared, None, {}, self._steps + 1
        try:
            state = state_of(self._thing)
        except Exception:  # noqa: BLE001  (the user's code; a rank that has to send the state reports the error)
            return
        if earlier:
            self._learn(self._written_between_steps(earlier))
        if state and not self.copies:
            for tensor in self._too_large(state):
                key = key_of(tensor)
                if (watched := earlier.get(key)) is not None and not watched.has_new_version():
                    watched.was_changed = False
                    self._shared[key] = watched
                elif key not in self._shared and can_be_watched(tensor):
                    self._shared[key] = WatchedTensor(tensor, was_changed=watched is not None)
        self._kept = self._copied(state)
        if self._shared:
            self._clone()

    def _clone(self) -> None:
        # All keys first: asking for the address of a tensor that has a clone copies it.
        shared = [(each, key) for each in _tensors(self._kept) if (key := key_of(each)) in self._shared]
        for tensor, _ in shared if self._may_clone() else ():
            if (clone := copy_on_write(tensor)) is not None:
                self._clones[id(tensor)] = tensor, clone
        self._uncloned = [self._shared[key] for tensor, key in shared if id(tensor) not in self._clones]

    def _may_clone(self) -> bool:
        return True

    def release(self) -> None:
        self._uncloned = []
        if self._clones:
            held, self._clones = [tensor for tensor, _ in self._clones.values()], {}
            end_copy_on_write(held)

    def _earlier(self) -> dict[int, Tensor]:
        """Return the copy-on-write clones of the tensors that may have been written since the snapshot.

        The keys are the `id`s of the original tensors, as in the memo of `deepcopy`.
        """
        return {key: clone for key, (tensor, clone) in self._clones.items() if not shares_memory(tensor, clone)}

    def is_complete(self) -> bool:
        written = self._written()
        self._learn(written)
        return not written

    def _written_between_steps(self, earlier: dict[object, WatchedTensor]) -> list[WatchedTensor]:
        """Return those of `earlier`, the last snapshot's uncopied tensors, that must be copied from now on.

        These had a write that the version counter missed, which only some steps check by hashing. Or they were written
        in two steps in a row: a copy then costs less than a new checksum in each step.
        """
        reads = _is_hashed([each.tensor for each in earlier.values()], self._steps)
        return [
            each
            for each in earlier.values()
            if (each.was_changed if each.has_new_version() else reads and each.is_written())
        ]

    def _too_large(self, state: dict[str, Any]) -> list[Tensor]:
        return _needing_no_copy(_if_large(state))

    def _learn(self, written: list[WatchedTensor]) -> None:
        self.copies = self.copies or bool(written)

    def _copied(self, state: dict[str, Any]) -> dict[str, Any]:
        if not state:
            return {}
        # Plain deepcopy would copy the whole storage, of which a tensor may be a small view.
        memo = {id(each): each if self._is_shared(each) else copy_of(each) for each in _tensors(state)}
        return copy.deepcopy(state, memo | self._earlier())

    def _is_shared(self, tensor: Tensor) -> bool:
        return id(tensor) in self._clones or (bool(self._shared) and key_of(tensor) in self._shared)

    def _written(self) -> list[WatchedTensor]:
        return [each for each in self._uncloned if each.is_written()]

    def note_writes(self) -> None:
        if self._shared:
            self._learn([each for each in self._shared.values() if each.has_new_version()])

    def forget_digests(self) -> None:
        self.release()
        self._shared = {}

    def roll_back(self) -> None:
        if written := self._written():
            self._learn(written)
            logger.warning(_NOT_PUT_BACK, self._told)
        if self._kept is not None and (self.independent or not written):
            kept = self._copied(self._kept)
            self.release()  # or the load would copy the tensors that were not written
            self._load(kept)
        # Loading a tensor into itself counts as a write.
        for key, each in self._shared.items():
            if each in written or each.has_new_version():
                self._shared[key] = WatchedTensor(each.tensor)
        self.release()

    def _load(self, kept: dict[str, Any]) -> None:
        load_state(self._thing, kept, keep_dtypes=True)

    def put_into(self, state: dict[str, Any]) -> None:
        if self._kept is None:
            return
        if any(each.has_new_version() for each in self._uncloned):
            logger.warning(_NOT_PUT_BACK, self._told)  # a rank that loads this state repeats the step
        kept = self._copied(self._kept)
        if self._name is not None:
            state[self._section][self._name] = kept
        elif self._section == "model":
            state["model"].update({name: value for name, value in kept.items() if name in state["model"]})
        elif self._section in state:
            state[self._section] = kept


class _FrozenObject(_Object):
    """The snapshot of the frozen parameters. If they are large, only those that were seen to change are copied."""

    def __init__(self, state: TrainingState, weights: _Weights) -> None:
        super().__init__("frozen parameters", _Frozen(state, weights), "model")
        self._copied_keys: set[object] = set()
        self._weights = weights
        # If the last snapshot has only checksums: its parameters with their names, and their `_looks`.
        self._members: object = None
        self._watched: object = None

    def snapshot(self) -> None:
        """Keep the last snapshot if it has only checksums, and nothing shows a write. A base model has many tensors."""
        frozen = {name: each for name, each in self._weights.named.items() if not each.requires_grad}
        members = list(frozen), Identities(frozen.values())
        is_same = members == self._members and self._watched == self._looks(frozen.values())
        if is_same and not _is_hashed(frozen.values(), self._steps + 1):
            self._steps, self._uncloned = self._steps + 1, list(self._shared.values())
            return
        super().snapshot()
        is_plain = not any(hasattr(each, "__tensor_flatten__") for each in frozen.values())
        is_calm = 0 < len(self._uncloned) == len(frozen) and not any(each.was_changed for each in self._uncloned)
        self._members, self._watched = (members, self._looks(frozen.values())) if is_plain and is_calm else (None, None)

    def _looks(self, frozen: Collection[Tensor]) -> object:
        return list(map(version_of, frozen)), layout_of(frozen), self.copies, len(self._copied_keys), len(self._shared)

    def _too_large(self, state: dict[str, Any]) -> list[Tensor]:
        self.independent = sum(tensor.nbytes for tensor in state.values()) > FROZEN_BODY
        return [each for each in _if_large(state) if not self._copied_keys or key_of(each) not in self._copied_keys]

    def _may_clone(self) -> bool:
        return not self.independent  # a kernel that only takes their addresses would double their memory

    def _learn(self, written: list[WatchedTensor]) -> None:
        if self.independent:
            self._copied_keys.update(key_of(each.tensor) for each in written)
        else:
            super()._learn(written)


class _Values(_Object):
    """The snapshot of the values from `DataParallel.keep`.

    Each is handled by itself, so a large one does not block a counter's rollback.
    """

    independent = True

    def __init__(self, state: TrainingState) -> None:
        super().__init__("a kept value", state.values, "values")
        self._state = state
        self._in_place: Places = {}

    def snapshot(self) -> None:
        super().snapshot()
        self._in_place = self._state.values_in_place()
        self._state.originals.retain(self._in_place)

    def _load(self, kept: dict[str, Any]) -> None:
        self._state.load_values(kept, self._in_place)

    def put_into(self, state: dict[str, Any]) -> None:
        super().put_into(state)
        if IN_PLACE in state:
            state[IN_PLACE] = self._in_place

    def _too_large(self, state: dict[str, Any]) -> list[Tensor]:
        return _needing_no_copy([tensor for value in state.values() for tensor in _if_large(value)])


def _is_hashed(tensors: Collection[Tensor], step: int) -> bool:
    """Whether these uncopied tensors are hashed at the `step`-th snapshot."""
    on_cpu = next(iter(tensors)).is_cpu
    period = sum(each.nbytes for each in tensors) // _READ_PER_STEP if on_cpu else _LONGEST_PERIOD
    return step <= _FIRST_STEPS or not step % min(max(period, 1), _LONGEST_PERIOD)


def _needing_no_copy(tensors: list[Tensor]) -> list[Tensor]:
    """Return those of the large `tensors` that a snapshot need not copy at once.

    That is all but the dense CPU tensors whose storage is not resizable, such as those read from a checkpoint. These
    cannot get a copy-on-write clone, so a snapshot copies them however large they are.
    """
    return [
        each for each in tensors if not each.is_cpu or not can_be_watched(each) or each.untyped_storage().resizable()
    ]


def _if_large(state: object) -> list[Tensor]:
    tensors = list(_tensors(state))
    return tensors if sum(tensor.nbytes for tensor in tensors) > SMALL else []


def _tensors(state: object) -> Iterator[Tensor]:
    match state:
        case Tensor():
            yield state
        case Mapping():
            for value in state.values():
                yield from _tensors(value)
        case list() | tuple():
            for value in state:
                yield from _tensors(value)
