"""Takes subclasses of Tensor apart, such as torchao's weights and 8-bit moments, by torch's `__tensor_flatten__`."""

import sys
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import is_dtensor, local
from coxless.errors import StateMismatchError

_CLASS, _DTYPE = "(subclass)", "(dtype)"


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
        key: _tensor(each, parameter) if type(each) is dict and _CLASS in each else each
        for key, each in entries.items()
    }


def _is_subclass(value: object) -> bool:
    return isinstance(value, Tensor) and hasattr(local(value), "__tensor_flatten__")


def _tree(tensor: Tensor) -> dict[str, Any]:
    own = local(tensor)
    names, context = own.__tensor_flatten__()
    return {
        _CLASS: [type(own).__module__, type(own).__name__],
        "tensors": taken_apart({name: getattr(own, name) for name in names}),
        "context": _encoded(context),
        "shape": [*own.shape],
        "stride": [*own.stride()],
        "is shard": is_dtensor(tensor),
    }


def _tensor(tree: dict[str, Any], parameter: Tensor) -> Tensor:
    module, name = tree[_CLASS]
    kind: Any = getattr(sys.modules.get(module), "__dict__", {}).get(name)  # a savepoint imports nothing
    if not (hasattr(kind, "__tensor_unflatten__") and issubclass(kind, Tensor)):
        raise StateMismatchError(f"the optimizer's state is a {module}.{name}. Use the optimizer that has made it")
    inner, shape = put_together(tree["tensors"], parameter), torch.Size(tree["shape"])
    own = kind.__tensor_unflatten__(inner, _decoded(tree["context"]), shape, tuple(tree["stride"]))
    if not tree["is shard"]:
        return own
    if not is_dtensor(parameter) or shape != local(parameter).shape:
        raise StateMismatchError(f"the optimizer's state is a {name}, which cannot be sharded anew")
    return _sharded_like(parameter, own)


def _sharded_like(parameter: Tensor, own: Tensor) -> Tensor:
    whole = {"shape": parameter.shape, "stride": parameter.stride()}
    return type(parameter.data).from_local(own, parameter.device_mesh, parameter.placements, **whole)


def _encoded(node: Any) -> Any:
    if isinstance(node, torch.dtype):
        return {_DTYPE: str(node).removeprefix("torch.")}
    if isinstance(node, dict):
        return {key: _encoded(each) for key, each in node.items()}
    return type(node)(map(_encoded, node)) if type(node) in (list, tuple) else node


def _decoded(node: Any) -> Any:
    if isinstance(node, dict):
        dtype = vars(torch).get(node.get(_DTYPE, ""))
        return dtype if isinstance(dtype, torch.dtype) else {key: _decoded(each) for key, each in node.items()}
    return type(node)(map(_decoded, node)) if type(node) in (list, tuple) else node
