"""Reads and compares what the old ranks have saved. A slot may lie on another machine, so all is read on demand."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from torch import Tensor

from coxless.savepoints import trees
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.slots import Reader, Stored, tensor_of


@dataclass(frozen=True, eq=False)
class Unread:
    """A tensor of an old rank."""

    rank: int
    stored: Stored


class OldRanks:
    """The savepoints of the ranks before a resize, as trees with an `Unread` for each tensor."""

    def __init__(
        self, slots: Sequence[Reader], rank: int, size: int, adapt: Callable[[Tree], None] = lambda tree: None
    ) -> None:
        """rank, size: of this start. adapt: changes each tree when it is read."""
        self._adapt = adapt
        self.slots, self.size = slots, len(slots)
        self.donor = rank % self.size
        """The one whose state this rank goes on with."""
        self.inherited = range(rank, self.size, size)
        """Those that this rank answers for. Each has one such heir."""
        self._trees: dict[int, Tree] = {}
        self._digests: dict[tuple[int, str], str] = {}

    def __getitem__(self, rank: int) -> Tree:
        if rank not in self._trees:
            index = self.slots[rank].index
            self._trees[rank] = trees.rebuilt(index.tree, lambda name: Unread(rank, index.tensors[name]))
            self._adapt(self._trees[rank])
        return self._trees[rank]

    def __iter__(self) -> Iterator[Tree]:
        return (self[(self.donor + step) % self.size] for step in range(self.size))

    def read(self, tensor: Unread) -> Tensor:
        """Return the old rank's local tensor, which nobody may change."""
        return tensor_of(self.slots, tensor.stored)

    def same(self, one: Any, other: Any) -> bool:
        """Whether two trees have the same bits. A shard in the first is compared with the replica before it."""
        if type(one) is not type(other):
            return False
        if isinstance(one, dict):
            return one.keys() == other.keys() and all(self.same(each, other[key]) for key, each in one.items())
        if isinstance(one, list | tuple):
            return len(one) == len(other) and all(map(self.same, one, other, strict=False))
        if not isinstance(one, Unread):
            return repr(one) == repr(other)  # NaN is not equal to itself
        own, theirs = one.stored, other.stored
        if own.dtensor is not None:
            theirs = self.slots[_replica_before(own.dtensor, one.rank)].index.tensors.get(own.name)
        if theirs is None:
            return False
        return (own.owner, own.name) == (theirs.owner, theirs.name) or self._digest(own) == self._digest(theirs)

    def _digest(self, stored: Stored) -> str:
        if (key := (stored.owner, stored.name)) not in self._digests:
            self._digests[key] = trees.digest(tensor_of(self.slots, stored), stored)
        return self._digests[key]


def _replica_before(dtensor: Tree, rank: int) -> int:
    """The nearest earlier rank that should hold the same shard; the rank itself if it is the first."""
    mesh = np.array(dtensor["mesh"])
    for place in np.argwhere(mesh == rank):
        for axis in reversed(range(mesh.ndim)):
            if place[axis] and dtensor["placements"][axis] == ["Replicate"]:
                place[axis] -= 1
                return int(mesh[tuple(place)])
    return rank - min(int(mesh.min()), mesh.size)  # a mesh without rank 0 is one of several


def bodies(own: Tree) -> list[Tree]:
    """Return the saved `position.Body` of each iteration around the resume point, from the outermost."""
    return [own["rare"][f"body {depth}"] for depth in range(len(own["loops"]))]


def moments(own: Tree) -> list[Tree]:
    """The small state at the savepoint, and at the start of each iteration around it."""
    return [own, *(body["opening"] for body in bodies(own) if body["opening"])]


def variables(own: Tree) -> list[Tree]:
    """Each `Carried.state_dict` that a resume loads."""
    entered = [own["rare"][f"entered {depth}"] for depth in range(1, len(own["loops"]))]
    completed = [each for body in bodies(own) for _, each in body["completed"]]
    return [*(each["variables"] for each in moments(own)), *entered, *completed]
