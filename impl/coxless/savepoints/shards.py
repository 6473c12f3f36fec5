"""Where the shards of a DTensor lie in the whole tensor, computed from the indexes alone: there is no process group."""

import itertools
import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from coxless.savepoints.slots import Stored

_FLAT = [["FlatShard"]]
Held = list[list[range]]
"""For each dimension of a whole tensor, the runs of indices that one rank holds."""


class Block(NamedTuple):
    """A box of elements that lies in one rank's local tensor."""

    stored: Stored
    start: tuple[int, ...]
    """Its first element in the local tensor."""
    offsets: tuple[int, ...]
    """Its first element in the whole tensor."""
    sizes: tuple[int, ...]

    def cut(self, own: Tensor) -> Tensor:
        """Return its elements, as a view of the local tensor."""
        if is_flat(self.stored):
            return own[self.start[0] :][: math.prod(self.sizes)].view(self.sizes)
        return own[tuple(slice(at, at + size) for at, size in zip(self.start, self.sizes, strict=True))]


class _Cut(NamedTuple):
    """One placement that divides a dimension of the tensor, as one rank sees it."""

    dim: int
    split_factor: int
    parts: int
    part: int


def blocks_of(dtensor: dict[str, Any], shards: Mapping[int, Stored]) -> list[Block]:
    """Return blocks that cover a DTensor exactly once. Of replicas, the first in the mesh is taken.

    Args:
        dtensor: See `Stored.dtensor`.
        shards: The local tensors by rank.

    Raises:
        ValueError: The shards are not plain parts of the whole tensor.
    """
    if dtensor["placements"] == _FLAT:
        return _flat_blocks(dtensor, shards)
    replica = _replica(dtensor, int(np.ravel(dtensor["mesh"])[0]))
    if missing := [rank for rank in replica if rank not in shards]:
        raise ValueError(f"rank {missing[0]} does not track its shard")
    # FSDP2 divides what tensor parallelism left it. With uneven shards, its _StridedShard may describe other sizes.
    for strided_last in (False, True):
        blocks: list[Block] = []
        for rank, cuts in replica.items():
            held, stored = _held(dtensor["shape"], cuts, strided_last=strided_last), shards[rank]
            if [sum(map(len, runs)) for runs in held] != list(stored.shape):
                break
            blocks += [_block(stored, box) for box in boxes(held)]
        else:
            return blocks
    raise ValueError(
        f"the shard of rank {rank} has the shape {stored.shape}, which does not follow from its placements"
    )


def is_flat(stored: Stored) -> bool:
    """Whether it is a piece of a flattened tensor, as under ZeRO-3 and FSDP1."""
    return bool(stored.dtensor and stored.dtensor["placements"] == _FLAT)


def _flat_blocks(dtensor: dict[str, Any], shards: Mapping[int, Stored]) -> list[Block]:
    blocks, first, total = [], 0, math.prod(dtensor["shape"])
    for rank in dtensor["mesh"]:
        if rank not in shards:
            raise ValueError(f"rank {rank} does not track its shard")
        stored, start = shards[rank], 0
        for offsets, sizes in _boxes_between(dtensor["shape"], first, min(first + stored.shape[0], total)):
            blocks.append(Block(stored, (start,), offsets, sizes))
            start += math.prod(sizes)
        first += stored.shape[0]
    if first < total:
        raise ValueError(f"its shards have {first} of its {total} elements")
    return blocks


def _boxes_between(shape: list[int], first: int, stop: int) -> Iterator[tuple[tuple[int, ...], tuple[int, ...]]]:
    """Yield the offsets and sizes of boxes that cover a row-major stretch, in its order."""
    if not shape:
        yield from [((), ())] * (first < stop)
        return
    row = math.prod(shape[1:])
    while first < stop:
        index, within = divmod(first, row)
        if not within and (rows := (stop - first) // row):
            yield (index, *[0] * len(shape[1:])), (rows, *shape[1:])
            first += rows * row
        else:
            for offsets, sizes in _boxes_between(shape[1:], within, min(stop - index * row, row)):
                yield (index, *offsets), (1, *sizes)
            first = (index + 1) * row


def is_first_replica(dtensor: dict[str, Any], rank: int) -> bool:
    """Whether `blocks_of` takes this rank's shard."""
    first = (0 if kind == "Replicate" else slice(None) for kind, *_ in dtensor["placements"])
    return rank in np.array(dtensor["mesh"])[(*first, ...)]


def holders(dtensor: dict[str, Any], rank: int) -> dict[int, Held]:
    """Return what each rank of this rank's replica holds. Raises ValueError if the placements alone do not tell."""
    found = {}
    for each, cuts in _replica(dtensor, rank).items():
        found[each] = _held(dtensor["shape"], cuts, strided_last=False)
        if found[each] != _held(dtensor["shape"], cuts, strided_last=True):
            raise ValueError("its strided shards are uneven")
    return found


def boxes(held: Held) -> Iterator[tuple[tuple[int, range], ...]]:
    """Return each combination of one run of indices per dimension. A run comes with its start in the local tensor."""
    return itertools.product(*(zip(_starts(runs), runs, strict=True) for runs in held))


def _replica(dtensor: dict[str, Any], rank: int) -> dict[int, list[_Cut]]:
    """Return the ranks that hold the tensor once together with this rank, and the cuts of each."""
    mesh, placements = np.array(dtensor["mesh"]), dtensor["placements"]
    for kind, *_ in placements:
        if kind not in ("Shard", "_StridedShard", "Replicate"):
            raise ValueError(f"its placement is {kind}")
    if rank not in mesh or mesh.ndim != len(placements):
        raise ValueError(f"rank {rank} has no place in its mesh {dtensor['mesh']}")
    sharding = [axis for axis, (kind, *_) in enumerate(placements) if kind != "Replicate"]
    place = np.argwhere(mesh == rank)[0]
    mesh = mesh[(*(slice(None) if axis in sharding else place[axis] for axis in range(mesh.ndim)), ...)]
    return {
        int(each): [
            _Cut(dim % len(dtensor["shape"]), factor[0] if factor else 1, parts, part)
            for (_, dim, *factor), parts, part in zip(
                (placements[axis] for axis in sharding), mesh.shape, coordinate, strict=True
            )
        ]
        for coordinate, each in np.ndenumerate(mesh)
    }


def _held(shape: list[int], cuts: list[_Cut], *, strided_last: bool) -> Held:
    if strided_last:
        cuts = [cut._replace(split_factor=1) for cut in sorted(cuts, key=lambda cut: cut.split_factor)]
    held = [[range(size)] for size in shape]
    for cut in cuts:
        held[cut.dim] = _divided(held[cut.dim], cut)
    return held


def _divided(runs: list[range], cut: _Cut) -> list[range]:
    """Return the indices that a rank keeps of these: its chunk of each of `split_factor` chunks."""
    local = range(sum(map(len, runs)))
    kept = []
    for group in range(cut.split_factor):
        wanted = _chunk(_chunk(local, cut.split_factor, group), cut.parts, cut.part)
        for start, run in zip(_starts(runs), runs, strict=True):
            kept.append(run[max(wanted.start - start, 0) : max(wanted.stop - start, 0)])
    return [run for run in kept if run]


def _chunk(indices: range, parts: int, part: int) -> range:
    """As `torch.chunk` divides: the last parts may be shorter, or empty."""
    size = -(-len(indices) // parts)
    return indices[part * size : (part + 1) * size]


def _starts(runs: list[range]) -> list[int]:
    return [0, *itertools.accumulate(map(len, runs))][:-1]


def _block(stored: Stored, box: tuple[tuple[int, range], ...]) -> Block:
    starts, runs = tuple(start for start, _ in box), [run for _, run in box]
    return Block(stored, starts, tuple(run.start for run in runs), tuple(map(len, runs)))
