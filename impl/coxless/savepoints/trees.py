"""A tree of values and tensors, as the text and the named tensors of a slot.

A tensor is named by its path, so it has the same name on all ranks and in each savepoint.
"""

import functools
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

from coxless._internal.garbage import no_garbage_collection
from coxless._internal.pytorch.dtensors import flat_division, is_dtensor, local
from coxless._internal.pytorch.private import sparse_parts
from coxless._internal.trees.bits import memory_of
from coxless._internal.trees.digests import weights_digest
from coxless._internal.trees.mapping import mapped_with_paths
from coxless._internal.trees.packing import pack, unpack
from coxless._internal.trees.pieces import identity
from coxless.errors import StateMismatchError
from coxless.savepoints.slots import Stored

SHARED = "shared"
"""The key of the part of a tree in which ranks may have equal tensors."""
_TENSOR, _SPARSE = "(tensor)", "(sparse)"
_CACHED = 256 << 10
"""Bytes that fit into a core's cache, with their copy."""


class Flattened:
    """A tree that is taken apart. Nothing is copied."""

    def __init__(self, tree: Mapping[str, Any]) -> None:
        """Raises TypeError for anything but containers, numbers, strings and tensors."""
        self.tensors: dict[str, Tensor] = {}
        """Each once, even if the tree has it twice."""
        self._names: dict[object, str] = {}
        self.text = pack(mapped_with_paths(tree, self._tensor))[0]

    def name_of(self, tensor: Tensor) -> str | None:
        """The name of a tensor in the tree."""
        return self._names.get(_identity(tensor))

    def _tensor(self, path: str, tensor: Tensor) -> Any:
        if tensor.layout is torch.sparse_coo:  # the gradient of an embedding, and its momentum
            parts = [*sparse_parts(tensor), [*tensor.shape], tensor.is_coalesced(), str(tensor.device)]
            return {_SPARSE: mapped_with_paths(parts, self._tensor, path=path)}
        own = local(tensor)
        dense = own.layout is torch.strided and not (own.is_meta or own.is_quantized or own.is_nested)
        if not dense or (type(own) not in (Tensor, nn.Parameter) and hasattr(own, "__tensor_flatten__")):
            raise TypeError(
                f"the {type(own).__name__} at {path[:200]} ({own.layout}, {own.device}) has no plain bytes, so no "
                "savepoint can hold it: keep a plain dense tensor in its place"
            )
        name = self._names.setdefault(_identity(tensor), path)
        self.tensors.setdefault(name, tensor)
        return {_TENSOR: name}


def _identity(tensor: Tensor) -> object:
    own = local(tensor)
    is_divided = (own is not tensor and is_dtensor(tensor)) or bool(flat_division(tensor))
    return (is_divided, *identity(own)) if own.data_ptr() else id(tensor)


@no_garbage_collection()
def rebuilt(text: str, tensor: Callable[[str], Any], key: str | None = None) -> Any:
    """Undo `Flattened`. tensor: returns the one with a name, or a stand-in. key: only what is under it, or None."""
    tree = unpack(text, [])
    return _rebuilt(tree if key is None else tree.get(key), tensor)


def completed(tree: Any) -> Any:
    """Put the sparse tensors of a tree together, once tensors have replaced the stand-ins of `rebuilt`."""
    return _rebuilt(tree, dict[str, Tensor]().__getitem__)


def _rebuilt(node: Any, tensor: Callable[[str], Any]) -> Any:
    if isinstance(node, list | tuple):
        return type(node)(_rebuilt(each, tensor) for each in node)
    if not isinstance(node, dict):
        return node
    if _TENSOR in node:
        return tensor(node[_TENSOR])
    if _SPARSE in node:
        indices, values, shape, coalesced, device = parts = _rebuilt(node[_SPARSE], tensor)
        if not isinstance(values, Tensor):
            return {_SPARSE: parts}
        sparse = torch.sparse_coo_tensor(indices, values, shape, is_coalesced=coalesced, check_invariants=False)
        sparse.saved_device = device  # this rank may have another one
        return sparse
    return type(node)({key: _rebuilt(value, tensor) for key, value in node.items()})


def described(name: str, tensor: Tensor, owner: int, offset: int | None) -> Stored:
    """The entry of a tensor in an index."""
    own = local(tensor)
    dtensor = _division(tensor) if own is not tensor and is_dtensor(tensor) else flat_division(tensor)
    return Stored(name, *_layout(own.dtype, own.shape, own.stride(), own.device), owner, offset, dtensor)


@functools.lru_cache(maxsize=1024)
def _layout(
    dtype: torch.dtype, shape: torch.Size, stride: tuple[int, ...], device: torch.device
) -> tuple[str, list[int], list[int], str]:
    """The tensor's own strides, if they leave no gaps: kernels round by the order of the elements in memory."""
    if not (like := torch.empty_strided(shape, stride, device="meta")).is_contiguous():
        stride = torch.empty_like(like).stride()
    return str(dtype).removeprefix("torch."), [*shape], [*stride], str(device)


def _division(tensor: Any) -> dict[str, Any]:
    keys = "dim", "split_factor", "reduce_op"
    placements = [
        [type(each).__name__, *(getattr(each, key) for key in keys if hasattr(each, key))] for each in tensor.placements
    ]
    whole = {"shape": [*tensor.shape], "stride": [*tensor.stride()]}
    return whole | {"mesh": _ranks_of(tensor.device_mesh), "placements": placements}


@functools.lru_cache(maxsize=16)
def _ranks_of(mesh: Any) -> Any:
    """Torch computes them at each call, which takes longer than the copy of a shard."""
    return mesh.mesh.tolist()


def may_be_replicated(tensor: Any) -> bool:
    """Whether another rank can have the same numbers for any reason but chance."""
    if flat_division(tensor):
        return False
    if not is_dtensor(tensor) or any(each.is_replicate() for each in tensor.placements):
        return True
    return bool(torch.distributed.is_initialized() and tensor.device_mesh.size() < torch.distributed.get_world_size())


def digest(tensor: Tensor, stored: Stored, copy_to: Tensor | None = None) -> str:
    """A checksum of all its bits, and of its layout. copy_to: gets the numbers, while they are in the cache."""
    own = local(tensor).detach()
    if own.is_cpu and type(own) is Tensor and [*own.stride()] == stored.stride and not (own.is_conj() or own.is_neg()):
        source, hasher = _memory(own), xxhash.xxh3_64()
        target, piece = (None, len(source) or 1) if copy_to is None else (_memory(copy_to), _CACHED)
        for start in range(0, len(source), piece):
            hasher.update(part := source[start : start + piece])
            if target is not None:
                target[start : start + piece] = part
        bits = hasher.intdigest()
    else:
        bits = weights_digest([own])
        if copy_to is not None:
            copy_to.copy_(own)
    return f"{bits:x} {stored.dtype} {stored.shape} {stored.stride}"


def _memory(dense: Tensor) -> memoryview:
    """Its bytes in the order of memory, whatever its strides."""
    return memoryview(memory_of(dense.as_strided((dense.numel(),), (1,)))).cast("B")


class Meshes:
    """Makes DTensors of saved shards, on the meshes of the script's own DTensors. It makes no collective."""

    def __init__(self, live: Iterable[Tensor]) -> None:
        self._known: dict[str, tuple[Any, Any]] = {}
        for tensor in filter(is_dtensor, live):
            division = _division(tensor)
            self._known.setdefault(repr(division["mesh"]), (tensor.device_mesh, None))
            key = repr([division["mesh"], division["placements"]])
            self._known.setdefault(key, (tensor.device_mesh, tensor.placements))

    def whole(self, shard: Tensor, stored: Stored) -> Tensor:
        """The DTensor of a shard that lies on its device; a plain tensor itself. Raises StateMismatchError."""
        if (division := stored.dtensor) is None:
            return shard
        found = self._known.get(repr([division["mesh"], division["placements"]]))
        if (found := found or self._known.get(repr(division["mesh"]))) is None:
            raise StateMismatchError(
                f"the state does not fit the tracked objects: {stored.name} lies on a mesh of the ranks "
                f"{division['mesh']}, and no tracked parameter does. Shard the model as before, and before track()"
            )
        kinds = vars(sys.modules["torch.distributed.tensor.placement_types"])
        placements = found[1] or [
            kinds[kind](more[0], split_factor=more[1]) if len(more) == 2 else kinds[kind](*more)
            for kind, *more in division["placements"]
        ]
        whole = {"shape": torch.Size(division["shape"]), "stride": tuple(division["stride"])}
        return sys.modules["torch.distributed.tensor"].DTensor.from_local(shard, found[0], placements, **whole)


def fits(tensor: Tensor, stored: Stored) -> bool:
    """Whether the saved numbers are those of this tensor's place in the model."""
    own = described(stored.name, tensor, stored.owner, stored.offset)
    return (own.dtype, own.shape, own.dtensor) == (stored.dtype, stored.shape, stored.dtensor)
