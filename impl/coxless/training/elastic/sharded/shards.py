"""DTensors as plain trees, and back. A shard says where it belongs, so it is never taken for another one."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeGuard

import torch
import torch.distributed as dist
from torch import Tensor

from coxless.errors import StateMismatchError

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor, Placement

LOCAL = "local_shard"
"""The key of the tensor in the tree of a shard. The others are "shape", "stride" and "cuts"."""
Cut = tuple[str, int, int]
"""How a dimension of the mesh divides a tensor: the placement, which part this is, and of how many."""
_SHARD = re.compile(r"Shard\(dim=(\d+)\)")


def is_dtensor(value: object) -> TypeGuard[DTensor]:
    """Whether it is a DTensor. This does not import that package, which takes a second."""
    kind = getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", None)
    return kind is not None and isinstance(value, kind)


def is_shard(node: object) -> TypeGuard[dict[str, Any]]:
    """Whether `to_shards` has made this node of a DTensor."""
    return type(node) is dict and LOCAL in node


def local(tensor: Tensor) -> Tensor:
    """This rank's memory of a DTensor, without a gradient; any other tensor itself."""
    if not is_dtensor(tensor):
        return tensor
    with torch.no_grad():
        return tensor.to_local().detach()


def to_shards(tree: Any, *, replica_size: int) -> Any:
    """The tree with a plain tree in place of each DTensor. Nothing is copied, and no collective is made.

    Args:
        tree: Dictionaries, lists and tuples of anything.
        replica_size: The number of ranks that hold one copy of the model together.

    Raises:
        StateMismatchError: A tensor is divided so that the same rank of another replica does not hold the same part.
    """

    def to_shard(tensor: DTensor) -> dict[str, Any]:
        _refuse_other_division(tensor, replica_size)
        return {LOCAL: local(tensor), "shape": [*tensor.shape], "stride": [*tensor.stride()], "cuts": _cuts(tensor)}

    return _mapped(tree, is_dtensor, to_shard)


def from_shards(tree: Any, *, like: Tensor) -> Any:
    """The tree with a DTensor in place of each shard, on the mesh and the device of `like`. No collective is made.

    Args:
        tree: From `to_shards`: the saved value of a parameter or buffer, or the optimizer's state for a parameter.
        like: That parameter or buffer, as it is now.

    Raises:
        StateMismatchError: The shard is not the part that this rank holds.
    """

    def from_shard(shard: dict[str, Any]) -> Tensor:
        from torch.distributed.tensor import DTensor

        if not is_dtensor(like):
            raise _other_part(shard, like)
        return DTensor.from_local(
            shard[LOCAL].to(like.device),
            like.device_mesh,
            _placements(shard, like),
            run_check=False,
            shape=torch.Size(shard["shape"]),
            stride=tuple(shard["stride"]),
        )

    return _mapped(tree, is_shard, from_shard)


def offsets(shard: dict[str, Any]) -> list[int] | None:
    """Where the shard begins in the whole tensor; None if it is no block of it, as with a strided placement."""
    begins, sizes = [0] * len(shard["shape"]), list(shard["shape"])
    for placement, part, parts in shard["cuts"]:
        if (found := _SHARD.fullmatch(placement)) is None:
            return None
        dim = int(found[1])
        length = -(-sizes[dim] // parts)  # as torch.chunk: the last parts are shorter, or empty
        skipped = min(part * length, sizes[dim])
        begins[dim], sizes[dim] = begins[dim] + skipped, min(length, sizes[dim] - skipped)
    return begins


def _mapped(node: Any, is_leaf: Callable[[Any], bool], change: Callable[[Any], Any]) -> Any:
    if is_leaf(node):
        return change(node)
    if isinstance(node, dict):
        values = {key: _mapped(value, is_leaf, change) for key, value in node.items()}
        return node if all(values[key] is node[key] for key in node) else values
    if isinstance(node, list | tuple):
        items = [_mapped(item, is_leaf, change) for item in node]
        if any(new is not old for new, old in zip(items, node, strict=True)):
            return items if isinstance(node, list) else tuple(items)
    return node


def _dividing(tensor: DTensor) -> list[int]:
    """The dimensions of the mesh along which the ranks hold different numbers."""
    mesh = tensor.device_mesh
    return [dim for dim, each in enumerate(tensor.placements) if not each.is_replicate() and mesh.size(dim) > 1]


def _cuts(tensor: DTensor) -> list[Cut]:
    mesh = tensor.device_mesh
    place = mesh.get_coordinate()  # not `get_local_rank`: the script may have destroyed its groups
    if place is None:
        return []
    return [(repr(tensor.placements[dim]), place[dim], mesh.size(dim)) for dim in _dividing(tensor)]


def _refuse_other_division(tensor: DTensor, replica_size: int) -> None:
    if not (dims := _dividing(tensor)) or not dist.is_initialized():  # then a part of a mesh cannot list its ranks
        return
    ranks = tensor.device_mesh.mesh
    ranks = ranks.movedim(dims, list(range(-len(dims), 0))).flatten(-len(dims))
    copies = ranks.reshape(-1, ranks.shape[-1]).tolist()  # the ranks of each hold the tensor once
    parts: dict[int, int] = {}
    for copy in copies:
        within = len({rank // replica_size for rank in copy}) == 1
        if within and all(parts.setdefault(rank % replica_size, part) == part for part, rank in enumerate(copy)):
            continue
        if replica_size == 1:
            raise StateMismatchError(
                f"the model is sharded over the ranks {copy}, and each rank was started as a replica of its own, so "
                "a lost shard could not be replaced. Start the job with 'coxless run --sharded', which makes the ranks "
                "of each machine one replica"
            )
        raise StateMismatchError(
            f"the model is sharded over the ranks {copy}, and a replica is the {replica_size} ranks of a machine, so "
            "a lost shard could not be replaced. Give fully_shard a mesh of the shape (world size // LOCAL_WORLD_SIZE, "
            "LOCAL_WORLD_SIZE)"
        )


def _placements(shard: dict[str, Any], like: DTensor) -> list[Placement]:
    from torch.distributed.tensor import Replicate, Shard

    saved, own = [tuple(cut) for cut in shard["cuts"]], _cuts(like)
    if shard["shape"] == [*like.shape]:
        if saved != own:
            raise _other_part(shard, like)
        return list(like.placements)
    # A state of another shape than its parameter, such as the factors of Adafactor.
    placements: list[Placement] = [Replicate()] * like.device_mesh.ndim
    for dim, cut in zip(_dividing(like), own, strict=True):
        if saved and saved[0][1:] == cut[1:] and (found := _SHARD.fullmatch(saved[0][0])):
            placements[dim], saved = Shard(int(found[1])), saved[1:]
    if saved:
        raise _other_part(shard, like)
    return placements


def _other_part(shard: dict[str, Any], like: Tensor) -> StateMismatchError:
    def words(cuts: list[Cut]) -> str:
        return " and ".join(f"part {part} of {parts} by {placement}" for placement, part, parts in cuts) or "all"

    own = words(_cuts(like)) if is_dtensor(like) else "a plain tensor"
    return StateMismatchError(
        f"the state has {words(shard['cuts'])} of a tensor of the shape {shard['shape']}, and this rank holds {own} of "
        f"the shape {[*like.shape]}: shard the model in the same way in each entry and on each machine"
    )
