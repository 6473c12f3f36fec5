"""Copies the values of callbacks and modules into trees that can be sent, and back with their types and devices."""

from __future__ import annotations

import importlib
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

SCALARS = (type(None), bool, int, float, str)
_FACTORIES = {kind.__name__: kind for kind in (int, float, list, dict, set)}
_CONTAINERS = {kind.__name__: kind for kind in (tuple, set, frozenset, OrderedDict, Counter, torch.Size)}
_STACK_FROM = 8
"""From this length on, a list of like tensors travels as one tensor."""


def encode(value: Any, elsewhere: Callable[[Tensor], Any] | None = None) -> Any:
    """Return a tree of copies. In it, a tuple is the name of a type and its contents.

    Args:
        value: Numbers, strings, paths, tensors, numpy's arrays, and Python's containers of these.
        elsewhere: May take a tensor out of the tree, by returning a key for it instead of None.

    Raises:
        TypeError: There is something else in it.
    """
    kind = type(value)
    if kind in SCALARS:
        return value
    if isinstance(value, Tensor):
        return _encode_tensor(value, elsewhere)
    if kind is dict:
        return {_key(key): encode(each, elsewhere) for key, each in value.items()}
    if kind is list:
        if elsewhere is None and len(value) >= _STACK_FROM and _are_alike(value):
            with torch.no_grad():
                return "stack", _encode_tensor(torch.stack(value), None)
        return [encode(each, elsewhere) for each in value]
    if _CONTAINERS.get(kind.__name__) is kind:
        return kind.__name__, encode(dict(value) if isinstance(value, dict) else list(value), elsewhere)
    if kind is deque:
        return "deque", encode(list(value), elsewhere), value.maxlen
    if kind is defaultdict and value.default_factory in _FACTORIES.values():
        return "defaultdict", encode(dict(value), elsewhere), value.default_factory.__name__
    if isinstance(value, Path):
        return "path", str(value)
    if kind.__module__ == "numpy" and hasattr(value, "dtype"):
        return "numpy", torch.from_numpy(importlib.import_module("numpy").array(value)), kind.__name__ != "ndarray"
    raise TypeError(f"a {kind.__name__} cannot be sent to another rank")


def _key(key: Any) -> Any:
    if isinstance(key, SCALARS) or (type(key) is tuple and all(isinstance(each, SCALARS) for each in key)):
        return key
    raise TypeError(f"a key that is a {type(key).__name__} cannot be sent to another rank")


def _are_alike(values: list[Any]) -> bool:
    return all(type(each) is Tensor for each in values) and len({(t.shape, t.dtype, t.device) for t in values}) == 1


def _encode_tensor(tensor: Tensor, elsewhere: Callable[[Tensor], Any] | None) -> Any:
    if tensor.layout is not torch.strided or tensor.is_meta:
        raise TypeError(f"a {tensor.layout} tensor on {tensor.device} cannot be sent to another rank")
    if elsewhere is not None and (key := elsewhere(tensor)) is not None:
        return "elsewhere", key, tensor.is_cpu
    if tensor.is_cpu and tensor.ndim == 0 and not tensor.is_complex():
        return "number", tensor.item(), str(tensor.dtype).removeprefix("torch.")
    return "tensor", tensor.detach().clone(), tensor.is_cpu


def decode(tree: Any, device: torch.device, elsewhere: Callable[[Any], Tensor] | None = None) -> Any:
    """Undo `encode`, with new copies. Tensors that were not on the CPU go to `device`."""
    match tree:
        case dict():
            return {key: decode(each, device, elsewhere) for key, each in tree.items()}
        case list():
            return [decode(each, device, elsewhere) for each in tree]
        case ("number", number, dtype):
            return torch.tensor(number, dtype=getattr(torch, dtype))
        case ("tensor", tensor, on_cpu):
            return tensor.to("cpu" if on_cpu else device, copy=True)
        case ("elsewhere", key, on_cpu) if elsewhere is not None:
            return elsewhere(key).to("cpu" if on_cpu else device, copy=True)
        case ("stack", stacked):
            return [each.clone() for each in decode(stacked, device)]
        case ("deque", items, limit):
            return deque(decode(items, device, elsewhere), limit)
        case ("defaultdict", items, factory):
            return defaultdict(_FACTORIES[factory], decode(items, device, elsewhere))
        case ("path", text):
            return Path(text)
        case ("numpy", tensor, is_scalar):
            array = tensor.cpu().numpy().copy()
            return array[()] if is_scalar else array
        case (name, contents):
            return _CONTAINERS[name](decode(contents, device, elsewhere))
    return tree
