"""The last committed savepoint of an elastic function. To the training machine it is the replica."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from coxless.training.elastic.driver import private
from coxless.training.elastic.driver.exchange import Parts, decoded, encoded
from coxless.training.elastic.entry import Resumed, Savepoint
from coxless.training.state.delta.memory import allocate
from coxless.training.state.several import Optimizers
from coxless.training.state.structure import Structure
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import pack, unpack

_STRUCTURE = Structure({"the training": "coxless.elastic"}, {}, {})
"""A rank that joins has built nothing yet. Whether the state fits shows when the function loads it."""
LARGE = 32 << 20
"""Bytes of parameters. Beyond this, a rank that joins gets them only once it has built its own."""
_AT_THE_TOP = ("model", "optimizer")
"""A checkpoint has these parts where one of `DataParallel` has them."""


class Detached(NamedTuple):
    """A savepoint that refers to no object of the script."""

    shared: dict[str, Any]

    def state_dict(self) -> dict[str, Any]:
        """See `Savepoint`."""
        return self.shared


class CommittedState(TrainingState):
    """What all replicas share, and the private state of each rank of the default group."""

    def __init__(self) -> None:
        super().__init__(nn.Module(), Optimizers([]), None)
        self.savepoint: Savepoint | None = None
        """None until the present call has committed one."""
        self.slots: list[Parts] = []
        """By rank of the default group. Those beyond `size` rest until the missing ranks are back."""
        self.size = 0
        self.missing: dict[str, tuple[Tensor, list[int]]] = {}
        """For each parameter that is yet to come, an empty tensor of its dtype, and its shape."""

    def commit(self, savepoint: Savepoint | None, sent: list[Parts]) -> None:
        """Move on to the next savepoint. sent: with each rank's vote, less the parts that have not changed."""
        self.slots = private.merged(self.slots, sent)
        self.savepoint, self.size = savepoint, len(sent)
        self.position += 1

    def detach(self) -> None:
        """Let go of the script's objects, and keep their tensors.

        Raises:
            TornSavepointError: The script has overwritten the savepoint.
        """
        savepoint, self.savepoint = self.savepoint, None
        if savepoint is not None:
            self.savepoint = Detached(unpack(*pack(savepoint.state_dict())))

    def copy(self) -> None:
        """Give a detached savepoint memory of its own: the next set-up may write into a model that outlives an entry.

        Only memory that something else refers to is copied, so collect the garbage first. Tied weights stay one tensor.
        """
        if self.savepoint is None:
            return
        (shape, tensors), self.savepoint = pack(self.savepoint.state_dict()), None
        own = Counter(each.untyped_storage()._cdata for each in tensors)
        shared = [at for at, each in enumerate(tensors) if _is_shared(each.untyped_storage(), own)]
        copies: dict[object, Tensor] = {}
        for at, key in [(at, _place_of(tensors[at])) for at in shared]:
            tensors[at] = copies[key] = copies[key] if key in copies else _clone(tensors[at])
        self.savepoint = Detached(unpack(shape, tensors))

    def parameters_by_name(self) -> dict[str, Tensor]:
        """Those of the savepoint that could be sent later than the rest. None of a model with shards."""
        model = {} if self.savepoint is None else self.savepoint.state_dict().get("model")
        if not isinstance(model, dict) or not all(isinstance(each, Tensor) for each in model.values()):
            return {}
        return {name: each for name, each in model.items() if each.dim()}

    def defers(self) -> bool:
        """Whether that is worth it."""
        return bool(sum(each.nbytes for each in self.parameters_by_name().values()) > LARGE)

    def fill(self, parameters: Mapping[str, Tensor]) -> None:
        """Take over those that were missing, without a copy."""
        assert isinstance(self.savepoint, Detached)
        self.savepoint.shared["model"].update(parameters)
        self.missing = {}

    def take_over(self, other: CommittedState) -> None:
        """Be what another one is, without a copy."""
        self.position, self.savepoint, self.slots, self.size = other.position, other.savepoint, other.slots, other.size

    def forget(self) -> None:
        """A call has ended, and the next one begins with nothing."""
        self.savepoint, self.slots, self.size = None, [], 0

    def resumed(self, slot: int) -> Resumed | None:
        """Where the rank with this number in the default group resumes."""
        if self.savepoint is None:
            return None
        private_of = partial(private.of_slot, tuple(self.slots))
        # Its containers are the script's to take apart.
        shared = unpack(*pack(self.savepoint.state_dict()))
        for name, (like, shape) in self.missing.items():
            shared["model"][name] = torch.empty(shape, dtype=like.dtype, device="meta")
        return Resumed(shared, private_of(slot), self.size, private_of)

    def buckets(self) -> Any:
        """What `ddp_buckets.Buckets` has kept on rank 0."""
        return decoded(self.slots[0][private.BUCKETS]) if self.slots else None

    def state_dict(self) -> dict[str, Any]:
        """What a checkpoint holds, and a rank that joins receives."""
        if self.savepoint is None:
            return {"position": self.position, "model": {}}
        shared = self.savepoint.state_dict()
        return {
            "position": self.position,
            "model": {},
            **{name: shared[name] for name in _AT_THE_TOP if name in shared},
            "shared": {name: None if name in _AT_THE_TOP else each for name, each in shared.items()},
            "size": self.size,
            "ranks": [{name: decoded(part) for name, part in parts.items()} for parts in self.slots],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take over what `state_dict` has returned, without a copy."""
        self.forget()
        self.position = int(state["position"])
        if "shared" in state:
            shared = {name: state[name] if name in _AT_THE_TOP else each for name, each in state["shared"].items()}
            self.savepoint, self.size = Detached(shared), state["size"]
            self.slots = [{name: encoded(part) for name, part in parts.items()} for parts in state["ranks"]]

    def weights(self) -> list[Tensor]:
        """What the ranks compare."""
        if self.savepoint is None:
            return []
        compared = getattr(self.savepoint, "compared", None)
        model = compared() if compared else self.savepoint.state_dict().get("model", {})
        return [each for each in tree_leaves(model) if isinstance(each, Tensor)]

    def structure(self) -> Structure:
        """The same for all elastic functions."""
        return _STRUCTURE

    def fingerprints(self) -> tuple[int, int]:
        """The same for all elastic functions."""
        return _STRUCTURE.digests()


def _is_shared(storage: torch.UntypedStorage, own: Mapping[int, int]) -> bool:
    """Whether more than so many tensors may write it. Borrowed memory, such as numpy's, cannot be resized."""
    others = torch._C._storage_Use_Count(storage._cdata) - own[storage._cdata] - 1  # one is the argument
    return bool(others or not storage.resizable() or (storage.device.type == "cpu" and storage.is_shared()))


def _place_of(tensor: Tensor) -> object:
    return tensor.untyped_storage()._cdata, tensor.storage_offset(), tensor.dtype, tensor.shape, tensor.stride()


def _clone(tensor: Tensor) -> Tensor:
    if not tensor.is_contiguous():
        return tensor.clone()
    return allocate(tensor.shape, tensor.dtype, tensor.device).copy_(tensor)
