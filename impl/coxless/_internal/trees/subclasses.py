"""Takes subclasses of Tensor apart, such as torchao's weights and 8-bit moments, by torch's `__tensor_flatten__`.

A name from a file or a peer only selects among the classes that are loaded. Nothing is imported.
"""

import dataclasses
import sys
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import is_dtensor
from coxless.errors import StateMismatchError

CLASS = "(subclass)"
"""The key by which a dictionary is known as the result of `tree_of`."""
_DTYPE, _DEVICE, _SIZE, _RECORD = "(dtype)", "(device)", "(size)", "(record)"


def has_inner(value: object) -> bool:
    """Whether it is a tensor that keeps its numbers in inner tensors. A DTensor does not count."""
    is_subclass = type(value) is not Tensor and isinstance(value, Tensor)
    return is_subclass and hasattr(value, "__tensor_flatten__") and not is_dtensor(value)


def is_wrapper(tensor: Tensor) -> bool:
    """Whether its elements may lie elsewhere than at its address."""
    return type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__


def plain_tensors(tensor: Tensor) -> list[Tensor]:
    """The plain tensors that hold a tensor's numbers. Most hold their own."""
    if not has_inner(tensor):
        return [tensor]
    return [each for name in tensor.__tensor_flatten__()[0] for each in plain_tensors(getattr(tensor, name))]


def with_inner(tensor: Tensor, change: Callable[[Tensor], Tensor]) -> Tensor:
    """The tensor with each of its `plain_tensors` changed. It needs no operator of the subclass."""
    if not has_inner(tensor):
        return change(tensor)
    tree = tree_of(tensor)
    return tensor_of(tree | {"tensors": {name: with_inner(each, change) for name, each in tree["tensors"].items()}})


def copy_inner(target: Tensor, source: Tensor) -> bool:
    """Copy the inner tensors of `source` into those of `target`. Return False, without a write, unless both fit."""
    if not (has_inner(target) and has_inner(source)) or _outline(target) != _outline(source):
        return False
    for own, other in zip(plain_tensors(target), plain_tensors(source), strict=True):
        own.detach().copy_(other.detach())
    return True


def _outline(tensor: Tensor) -> object:
    if not has_inner(tensor):
        return tensor.dtype, tensor.shape
    tree = tree_of(tensor)
    return tree[CLASS], tree["context"], [(name, _outline(each)) for name, each in tree["tensors"].items()]


def tree_of(tensor: Tensor) -> dict[str, Any]:
    """Describe a tensor that `has_inner` by plain values and its inner tensors, which may be subclasses again."""
    names, context = tensor.__tensor_flatten__()
    return {
        CLASS: [type(tensor).__module__, type(tensor).__name__],
        "tensors": {name: getattr(tensor, name) for name in names},
        "context": _encoded(context),
        "shape": [*tensor.shape],
        "stride": [*tensor.stride()],
    }


def tensor_of(tree: Mapping[str, Any]) -> Tensor:
    """Undo `tree_of`. Raises StateMismatchError if this process lacks a class."""
    module, name = tree[CLASS]
    kind = _loaded(Tensor, module, name, lambda each: hasattr(each, "__tensor_unflatten__"))
    inner = dict(tree["tensors"])
    context = _decoded(tree["context"], next((each.device for each in inner.values()), torch.device("cpu")))
    return kind.__tensor_unflatten__(inner, context, torch.Size(tree["shape"]), tuple(tree["stride"]))


def _loaded(base: type, module: str, name: str, fits: Callable[[type], bool]) -> Any:
    """The subclass of `base` with this name, for which `fits` is true."""
    named = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if isinstance(named, type) and issubclass(named, base) and fits(named):
        return named
    kinds = [base]
    while kinds:  # it was defined in a function or a class
        if (kind := kinds.pop()).__name__ == name and kind.__module__ == module and fits(kind):
            return kind
        kinds += type.__subclasses__(kind)
    raise StateMismatchError(
        f"the state has a {module}.{name}, a class that this script has not loaded. Use the optimizer or the model "
        "that has made it"
    )


def _is_record(kind: type) -> bool:
    return issubclass(kind, Enum) or dataclasses.is_dataclass(kind) or _is_named_tuple(kind)


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def _encoded(node: Any) -> Any:
    """The context of a subclass as plain values. What is unknown stays, for `pack` to refuse."""
    if isinstance(node, torch.dtype):
        return {_DTYPE: str(node).removeprefix("torch.")}
    if isinstance(node, torch.device):
        return {_DEVICE: None}
    if isinstance(node, torch.Size):
        return {_SIZE: [*node]}
    if _is_record(kind := type(node)):
        if isinstance(node, Enum | tuple):
            content: Any = node.name if isinstance(node, Enum) else [*node]
        else:
            content = {each.name: getattr(node, each.name) for each in dataclasses.fields(node)}
            content |= getattr(node, "__dict__", {})
        return {_RECORD: [kind.__module__, kind.__name__, _encoded(content)]}
    if isinstance(node, dict):
        return {key: _encoded(each) for key, each in node.items()}
    return kind(map(_encoded, node)) if kind in (list, tuple) else node


def _decoded(node: Any, device: torch.device) -> Any:
    """Undo `_encoded`. `device`, that of the inner tensors, stands for the one that was saved."""
    if type(node) in (list, tuple):
        return type(node)(_decoded(each, device) for each in node)
    if not isinstance(node, dict):
        return node
    if isinstance(dtype := vars(torch).get(node.get(_DTYPE, "")), torch.dtype):
        return dtype
    if _DEVICE in node or _SIZE in node:
        return device if _DEVICE in node else torch.Size(node[_SIZE])
    if _RECORD not in node:
        return {key: _decoded(each, device) for key, each in node.items()}
    module, name, content = _decoded(node[_RECORD], device)
    kind = _loaded(object, module, name, _is_record)
    if issubclass(kind, Enum):
        return kind[content]
    if _is_named_tuple(kind):
        return tuple.__new__(kind, content)
    record = object.__new__(kind)  # its constructor may do anything
    for key, each in content.items():
        object.__setattr__(record, key, each)
    return record
