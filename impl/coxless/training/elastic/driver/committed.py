"""The last committed savepoint of an elastic function. To the training machine it is the replica."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from coxless.training.elastic.driver import private
from coxless.training.elastic.driver.exchange import Parts, decoded, encoded
from coxless.training.elastic.entry import Resumed, Savepoint
from coxless.training.group.agreement import weights_digest
from coxless.training.state.several import Optimizers
from coxless.training.state.structure import Structure
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import pack, unpack

_STRUCTURE = Structure({"the training": "coxless.elastic"}, {}, {})
"""A rank that joins has built nothing yet. Whether the state fits shows when the function loads it."""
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

        The tensors of a model that is gone are freed one by one meanwhile. Tied weights stay one tensor.
        """
        if self.savepoint is None:
            return
        (shape, tensors), self.savepoint = pack(self.savepoint.state_dict()), None
        keys = [(each.device, each.data_ptr(), each.dtype, each.shape, each.stride()) for each in tensors]
        copies: dict[object, Tensor] = {}
        for at, key in enumerate(keys):
            tensors[at] = copies[key] = copies[key] if key in copies else tensors[at].clone()
        self.savepoint = Detached(unpack(shape, tensors))

    def forget(self) -> None:
        """A call has ended, and the next one begins with nothing."""
        self.savepoint, self.slots, self.size = None, [], 0

    def resumed(self, slot: int) -> Resumed | None:
        """Where the rank with this number in the default group resumes."""
        if self.savepoint is None:
            return None
        private_of = partial(private.of_slot, tuple(self.slots))
        # Its containers are the script's to take apart.
        return Resumed(unpack(*pack(self.savepoint.state_dict())), private_of(slot), self.size, private_of)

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

    def weights_digest(self) -> int:
        """64 bits of the parameters."""
        model = {} if self.savepoint is None else self.savepoint.state_dict().get("model", {})
        return weights_digest([each for each in tree_leaves(model) if isinstance(each, Tensor)])

    def structure(self) -> Structure:
        """The same for all elastic functions."""
        return _STRUCTURE

    def fingerprints(self) -> tuple[int, int]:
        """The same for all elastic functions."""
        return _STRUCTURE.digests()
