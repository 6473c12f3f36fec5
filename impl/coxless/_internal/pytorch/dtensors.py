"""DTensors, without the import of their package, which takes a second."""

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeGuard

from torch import Tensor

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


def is_dtensor(value: object) -> TypeGuard[DTensor]:
    """Whether it is one."""
    kind = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    return kind is not None and isinstance(value, kind)


def local(tensor: Tensor) -> Tensor:
    """This rank's shard of a DTensor, which shares its memory. Any other tensor as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def flat_shard(piece: Tensor, shape: Sequence[int], ranks: Sequence[int]) -> Tensor:
    """An alias of a rank's piece of a flattened tensor, which `flat_division` knows. DTensor has no such placement."""
    alias, placement = piece.detach(), ["Shard", 0] if piece.ndim > 1 else ["FlatShard"]
    alias.flat_division = {"shape": [*shape], "mesh": [*ranks], "placements": [placement]}
    return alias


def flat_division(tensor: Tensor) -> dict[str, Any] | None:
    """The `Stored.dtensor` of a `flat_shard`; None for any other tensor."""
    return getattr(tensor, "flat_division", None)


def storage_info(file: str, offset: int, length: int) -> Any:
    """Where a tensor lies in a distributed checkpoint. Each `.metadata` names this class, so it stays."""
    from torch.distributed.checkpoint.filesystem import _StorageInfo

    return _StorageInfo(file, offset, length)


def with_local(like: Any, shard: Tensor) -> Any:
    """A DTensor with the layout and dtype of `like`, whose `local` is this very tensor. `from_local` makes a view."""
    return type(like)(shard, like._spec, requires_grad=False)


def offsets_of(tensor: Any) -> list[int]:
    """Where torch says that this rank's shard of a DTensor begins. Stored descriptions have it; see `start_of`."""
    return list(tensor.__create_chunk_list__()[0].offsets)


def start_of(tensor: Any) -> list[int] | None:
    """Where this rank's shard of a DTensor begins in the whole tensor; None if it is not one box of that.

    FSDP2 divides what tensor parallelism has left it. With uneven shards, torch computes other offsets for that.
    """
    mesh, box = tensor.device_mesh, [*map(range, tensor.shape)]
    placed = zip(tensor.placements, mesh.shape, mesh.get_coordinate(), strict=True)
    cuts = [
        (each.dim, int(getattr(each, "split_factor", 1)), parts, part)
        for each, parts, part in placed
        if hasattr(each, "dim")
    ]
    for at, (dim, factor, parts, part) in sorted(enumerate(cuts), key=lambda each: each[1][1]):
        if factor not in (1, math.prod(later[2] for later in cuts[at + 1 :] if later[0] == dim)):
            return None
        size = -(-len(box[dim]) // parts)
        box[dim] = box[dim][part * size : (part + 1) * size]
    return [each.start for each in box] if [*map(len, box)] == [*local(tensor).shape] else None
