"""Takes the subclasses of Tensor in a savepoint's weights and optimizer state apart, also within DTensors."""

from collections.abc import Iterator
from typing import Any

from torch import Tensor

from coxless._internal.pytorch.dtensors import is_dtensor, local
from coxless._internal.trees.subclasses import CLASS, has_inner, tensor_of, tree_of
from coxless.errors import StateMismatchError


def inner_tensors(name: str, tensor: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yield the plain tensors that hold a parameter's numbers, with their names. Most hold their own."""
    if not _is_subclass(tensor):
        yield name, tensor
        return
    own = local(tensor)
    for key in own.__tensor_flatten__()[0]:
        inner = getattr(own, key)
        if is_dtensor(tensor) and inner.shape == own.shape:
            inner = _sharded_like(tensor, inner.detach())
        if tensor.requires_grad and inner.is_floating_point() and inner.numel():  # else it would count as frozen
            inner = inner.detach().requires_grad_()
        yield from inner_tensors(f"{name}.{key}", inner)


def lacks_inner(tensor: Tensor, key: str) -> bool:
    """Return whether this inner tensor is optional and not made yet, as a scale that each update computes."""
    return _is_subclass(tensor) and getattr(local(tensor), key, tensor) is None


def taken_apart(entries: Any) -> Any:
    """Return one parameter's state, with a tree of plain tensors for each such tensor. Nothing is copied."""
    if type(entries) is not dict:
        return entries
    return {key: _tree(each) if _is_subclass(each) else each for key, each in entries.items()}


def put_together(entries: Any, parameter: Tensor) -> Any:
    """Undo `taken_apart`. Raises StateMismatchError."""
    if type(entries) is not dict:
        return entries
    return {
        key: _tensor(each, parameter) if type(each) is dict and CLASS in each else each for key, each in entries.items()
    }


def _is_subclass(value: object) -> bool:
    return isinstance(value, Tensor) and has_inner(local(value))


def _tree(tensor: Tensor) -> dict[str, Any]:
    tree = tree_of(local(tensor))
    return tree | {"tensors": taken_apart(tree["tensors"]), "is shard": is_dtensor(tensor)}


def _tensor(tree: dict[str, Any], parameter: Tensor) -> Tensor:
    own = tensor_of(tree | {"tensors": put_together(tree["tensors"], parameter)})
    if not tree["is shard"]:
        return own
    if not is_dtensor(parameter) or own.shape != local(parameter).shape:
        raise StateMismatchError(f"the optimizer's state is a {type(own).__name__}, which cannot be sharded anew")
    return _sharded_like(parameter, own)


def _sharded_like(parameter: Tensor, own: Tensor) -> Tensor:
    whole = {"shape": parameter.shape, "stride": parameter.stride()}
    return type(parameter.data).from_local(own, parameter.device_mesh, parameter.placements, **whole)
