"""This rank's shard of a tensor, from the old shards that overlap it."""

import itertools
from collections.abc import Mapping, Sequence
from operator import mul

import numpy as np
import torch
from torch import Tensor

from coxless._internal.trees.bits import tensor_on
from coxless.errors import StateMismatchError
from coxless.savepoints import trees
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.resizing.old_ranks import OldRanks, Unread
from coxless.savepoints.shards import Held, boxes, holders
from coxless.savepoints.slots import Stored


class Resharding:
    """Cuts saved DTensor shards anew, for the meshes and placements that the script's parameters have now."""

    def __init__(self, old: OldRanks, rank: int, size: int, parameters: Mapping[Unread, Tensor]) -> None:
        """parameters: the script's, by what was saved of each. Raises StateMismatchError."""
        self._old, self._rank = old, rank
        self._holders: dict[str, dict[int, Held]] = {}
        self._now: dict[str, Tree | None] = {repr([[*range(old.size)]]): {"mesh": [*range(size)]}}
        for saved, parameter in parameters.items():
            if (then := saved.stored.dtensor) is not None:
                now = trees.described("", parameter, rank, None).dtensor
                if now and (_is_nested(then, old.size) or _is_nested(now, size)):
                    _check_inner_group(then, now)
                for key, fields in _keys(then):
                    self._now[key] = now and {field: now[field] for field in fields}

    def shard(
        self, saved: Unread, like: tuple[Unread, Tensor] | None, unchanged: Tensor | None = None
    ) -> tuple[Tensor, Stored]:
        """The local tensor on the CPU, and its entry.

        Args:
            saved: Any old rank's shard.
            like: The parameter that it belongs to, then and now.
            unchanged: Has the elements of the shards that were not saved.

        Raises:
            StateMismatchError: Where its elements lie is not certain.
        """
        stored = saved.stored
        then, now = stored.dtensor, self._division(stored, like)
        if then is None and now is None:
            return self._old.read(saved), stored
        whole = [[range(size)] for size in whole_shape(stored)]
        try:
            wanted = self._held(now, self._rank)[self._rank] if now else whole
            shard = torch.empty(_shape(wanted), dtype=getattr(torch, stored.dtype), device="cpu")
            if unchanged is not None:
                shard.copy_(unchanged.detach())
            for rank, held in (self._held(then, saved.rank) if then else {saved.rank: whole}).items():
                self._copy(shard, wanted, rank, stored.name, held, needed=unchanged is None)
        except ValueError as error:
            raise StateMismatchError(f"the DTensor {stored.name} cannot be sharded anew, since {error}") from None
        return shard, stored._replace(shape=[*shard.shape], stride=[*shard.stride()], dtensor=now)

    def _held(self, dtensor: Tree, rank: int) -> dict[int, Held]:
        if (key := repr([dtensor, rank])) not in self._holders:
            self._holders[key] = holders(dtensor, rank)
        return self._holders[key]

    def _division(self, stored: Stored, like: tuple[Unread, Tensor] | None) -> Tree | None:
        then = stored.dtensor
        if like and then == like[0].stored.dtensor and whole_shape(stored) == [*like[1].shape]:
            return trees.described("", like[1], self._rank, None).dtensor
        if then is None:
            return None
        for key, _ in _keys(then):
            if key in self._now:
                return (now := self._now[key]) and then | now
        raise StateMismatchError(f"{stored.name} lies on the mesh {then['mesh']}, and no tracked parameter does")

    def _copy(self, shard: Tensor, wanted: Held, rank: int, name: str, held: Held, *, needed: bool) -> None:
        for target, source in itertools.product(boxes(wanted), boxes(held)):
            into, start, sizes = [], [], []
            for (here, own), (there, theirs) in zip(target, source, strict=True):
                common = range(max(own.start, theirs.start), min(own.stop, theirs.stop))
                into.append(slice(here + common.start - own.start, here + common.stop - own.start))
                start.append(there + common.start - theirs.start)
                sizes.append(len(common))
            if all(sizes):
                stored = self._old.slots[rank].index.tensors.get(name)
                if stored is None and not needed:
                    return
                if stored is None or stored.shape != _shape(held):
                    raise ValueError(f"rank {rank} has not saved the shard that its placements describe")
                shard[tuple(into)] = self._box(stored, start, sizes)

    def _box(self, stored: Stored, start: Sequence[int], sizes: Sequence[int]) -> Tensor:
        """Reads only the bytes from its first element to its last."""
        slot, dtype = self._old.slots[stored.owner], getattr(torch, stored.dtype)
        stored = slot.index.tensors[stored.name]
        assert stored.offset is not None
        first, length = (
            sum(map(mul, start, stored.stride, strict=False)),
            sum(map(mul, sizes, stored.stride, strict=False), 1 - sum(stored.stride)),
        )
        memory = slot.read(stored.offset + first * dtype.itemsize, length * dtype.itemsize)
        return tensor_on(memory, dtype).as_strided(sizes, stored.stride)


def _keys(dtensor: Tree) -> list[tuple[str, tuple[str, ...]]]:
    """What a tensor can have in common with a parameter, from the most to the least."""
    fields = ("mesh", "placements", "shape")
    return [(repr([dtensor[each] for each in fields[:count]]), fields[: min(count, 2)]) for count in (3, 2, 1)]


def _shape(held: Held) -> list[int]:
    return [sum(map(len, runs)) for runs in held]


def whole_shape(stored: Stored) -> list[int]:
    """Return the shape of the whole DTensor, if this is a shard."""
    return list(stored.dtensor["shape"] if stored.dtensor else stored.shape)


def _is_nested(dtensor: Tree, size: int) -> bool:
    """Whether it shows tensor parallelism within data parallelism."""
    mesh = np.array(dtensor["mesh"])
    adjacent = 1 < mesh.size < size and np.ptp(mesh) < mesh.size
    return bool(adjacent or sum(each != ["Replicate"] for each in dtensor["placements"]) > 1)


def _check_inner_group(then: Tree, now: Tree) -> None:
    """Its ranks share their batches and random streams, so no rank may come into another group."""
    before, after = (np.shape(each["mesh"])[-1] for each in (then, now))
    if before != after:
        raise StateMismatchError(
            f"the innermost dimension of the mesh had {before} ranks and has {after}, and only the data-parallel one "
            "can change"
        )
