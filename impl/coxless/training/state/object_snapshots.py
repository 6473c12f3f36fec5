"""The snapshots of what has a state dict and may be large: registered objects, kept values and frozen parameters."""

import copy
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from torch import Tensor

from coxless._internal.identity import Identities
from coxless._internal.pytorch.private import version_of
from coxless._internal.state.originals import IN_PLACE, Places
from coxless._internal.trees.in_place import overwrite
from coxless._internal.trees.mapping import copy_of
from coxless._internal.trees.subclasses import copy_inner
from coxless.training.divergence.writes import WatchedTensor, addresses_of, can_be_watched, key_of
from coxless.training.state.backup import FIRST_STEPS, copy_on_write, end_copy_on_write, host_has_room, shares_memory
from coxless.training.state.flat_groups import layout_of
from coxless.training.state.optimizer_state import load_state, state_of
from coxless.training.state.training_state import Stateful, TrainingState

SMALL = 1 << 20
"""In bytes. An object whose tensors are larger is copied in each step only after a write to it was seen."""
FROZEN_BODY = 64 << 20
"""In bytes. If the frozen parameters are larger in total, only those are copied to which a write was seen."""
_READ_PER_STEP = 4 << 20
"""The average bytes of uncopied tensors that are hashed per step, to find writes that version counters miss."""
_LONGEST_PERIOD = 256
"""After the first steps, uncopied tensors are hashed at least this often. On a GPU they are hashed no more often."""


class _Frozen:
    """The frozen parameters as a state dict. A loop body may change them, as for a teacher that follows the model."""

    def __init__(self, state: TrainingState, named: Callable[[], Mapping[str, Tensor]]) -> None:
        self._contents, self._named = state.contents, named

    def state_dict(self) -> dict[str, Any]:
        """Return the frozen parameters by name, out of all that `named` returns."""
        return {name: each.detach() for name, each in self._named().items() if not each.requires_grad}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        parameters = self._contents.parameters()
        for name, value in state.items():
            own = parameters.get(name, value)
            if addresses_of(own) != addresses_of(value) and not copy_inner(own, value):
                own.detach().copy_(value)


class ObjectSnapshot:
    """The snapshot of an object with a state dict. Large tensors are not copied until a write to them is seen.

    On the CPU they get copy-on-write clones. A rollback hashes those without a clone in full, so it notices each change
    that it cannot undo. All other checks for writes only serve to start copying a tensor before a step fails.
    """

    def __init__(self, told: str, thing: Stateful, section: str, name: str | None = None) -> None:
        self.told = told
        """What this is, in words for a log."""
        self._thing, self._section, self._name = thing, section, name
        self.copies = False
        self._kept: dict[str, Any] | None = None
        self._shared: dict[object, WatchedTensor] = {}  # the tensors that are not copied, by `key_of`
        self._clones: dict[int, tuple[Tensor, Tensor]] = {}  # by id: an uncopied tensor of `_kept`, and its clone
        self._uncloned: list[WatchedTensor] = []
        self._on_host: dict[WatchedTensor, Tensor] = {}
        self._steps = 0

    def snapshot(self) -> None:
        """Take the object's state dict, and copy what is small or known to be written. Ignore an error of that."""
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

    def copy_to_host(self) -> None:
        """Copy the tensors that have no copy to the host's memory until `release`, if that has room."""
        if self._uncloned and host_has_room(sum(each.tensor.nbytes for each in self._uncloned)):
            self._on_host = {each: each.tensor.detach().to("cpu", copy=True) for each in self._uncloned}

    def release(self) -> None:
        """Drop the copy-on-write clones and the copies on the host."""
        self._uncloned, self._on_host = [], {}
        if self._clones:
            held, self._clones = [tensor for tensor, _ in self._clones.values()], {}
            end_copy_on_write(held)

    def _earlier(self) -> dict[int, Tensor]:
        """Return the copy-on-write clones of the tensors that may have been written since the snapshot.

        The keys are the `id`s of the original tensors, as in the memo of `deepcopy`.
        """
        return {key: clone for key, (tensor, clone) in self._clones.items() if not shares_memory(tensor, clone)}

    def is_complete(self) -> bool:
        """Whether `put_into` gives the state of the snapshot. This hashes the tensors that have no copy."""
        return not self._written()

    def can_roll_back(self) -> bool:
        """Whether `roll_back` undoes all writes. This hashes the tensors that have no copy."""
        return bool(self._on_host) or self.is_complete()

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
        """Return the uncopied tensors that have other contents now, and copy them in later steps."""
        written = [each for each in self._uncloned if each.differs()]
        self._learn(written)
        return written

    def note_writes(self) -> None:
        """Copy those tensors in later steps whose version counters show a write."""
        if self._shared:
            self._learn([each for each in self._shared.values() if each.has_new_version()])

    def forget_digests(self) -> None:
        """Drop the checksums, so that a load does not count as a write."""
        self.release()
        self._shared = {}

    def roll_back(self) -> None:
        """Load the snapshot into the object. Unless `can_roll_back`, some tensors stay changed."""
        written = self._written()
        for each in written if self._on_host else ():
            overwrite(each.tensor, self._on_host[each].to(each.tensor.device))
        if self._kept is not None:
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
        """Write the snapshot into the training state `state`. Unless `is_complete`, some tensors stay changed."""
        if self._kept is None:
            return
        kept = self._copied(self._kept)
        if self._name is not None:
            state[self._section][self._name] = kept
        elif self._section == "model":
            state["model"].update({name: value for name, value in kept.items() if name in state["model"]})
        elif self._section in state:
            state[self._section] = kept


class FrozenSnapshot(ObjectSnapshot):
    """The snapshot of the frozen parameters. If they are large, only those that were seen to change are copied."""

    def __init__(self, state: TrainingState, named: Callable[[], Mapping[str, Tensor]]) -> None:
        """`named` returns all parameters of the model by name, as of this step's beginning."""
        super().__init__("frozen parameters", _Frozen(state, named), "model")
        self._copied_keys: set[object] = set()
        self._is_large = False
        self._named = named
        # If the last snapshot has only checksums: its parameters with their names, and their `_looks`.
        self._members: object = None
        self._watched: object = None

    def snapshot(self) -> None:
        """Keep the last snapshot if it has only checksums, and nothing shows a write. A base model has many tensors."""
        frozen = {name: each for name, each in self._named().items() if not each.requires_grad}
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
        self._is_large = sum(tensor.nbytes for tensor in state.values()) > FROZEN_BODY
        return [each for each in _if_large(state) if not self._copied_keys or key_of(each) not in self._copied_keys]

    def _may_clone(self) -> bool:
        return not self._is_large  # a kernel that only takes their addresses would double their memory

    def _learn(self, written: list[WatchedTensor]) -> None:
        if self._is_large:
            self._copied_keys.update(key_of(each.tensor) for each in written)
        else:
            super()._learn(written)


class ValuesSnapshot(ObjectSnapshot):
    """The snapshot of the values from `DataParallel.keep`."""

    def __init__(self, state: TrainingState) -> None:
        super().__init__("a kept value", state.values, "values")
        self._state = state
        self._in_place: Places = {}

    def snapshot(self) -> None:
        """Also note where the values contain the script's own objects."""
        super().snapshot()
        self._in_place = self._state.values_in_place()
        self._state.originals.retain(self._in_place)

    def _load(self, kept: dict[str, Any]) -> None:
        self._state.load_values(kept, self._in_place)

    def put_into(self, state: dict[str, Any]) -> None:
        """Write the values, and where they contained the script's own objects, into the training state `state`."""
        super().put_into(state)
        if IN_PLACE in state:
            state[IN_PLACE] = self._in_place

    def _too_large(self, state: dict[str, Any]) -> list[Tensor]:
        return _needing_no_copy([tensor for value in state.values() for tensor in _if_large(value)])


def _is_hashed(tensors: Collection[Tensor], step: int) -> bool:
    """Whether these uncopied tensors are hashed at the `step`-th snapshot."""
    on_cpu = next(iter(tensors)).is_cpu
    period = sum(each.nbytes for each in tensors) // _READ_PER_STEP if on_cpu else _LONGEST_PERIOD
    return step <= FIRST_STEPS or not step % min(max(period, 1), _LONGEST_PERIOD)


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
