"""Which values of plain attributes can be saved and sent, and their form in a state dict."""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Mapping
from enum import IntEnum
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor, nn

from coxless._internal.trees.in_place import overwrite
from coxless._internal.trees.mapping import ATOMS, copy_of
from coxless.training.state.containers import MOST_ITEMS, MUTABLE, refill

MISSING: Any = object()
"""The value of an attribute that does not exist."""
_CONTAINERS = {each.__name__: each for each in (list, tuple, set, frozenset, dict, OrderedDict, Counter, torch.Size)}
_FACTORIES = {each.__name__: each for each in (int, float, str, list, set, dict)}
_DEEPEST = 8


class Kind(IntEnum):
    """What a value is. A container has the highest kind among its items."""

    DATA = 0
    """Numbers, strings, None, dense tensors, and containers of them."""
    OPAQUE = 1
    """Anything that cannot be saved, such as a function."""
    GRAPH = 2
    """A result of a forward pass with its autograd graph. Each pass makes it anew, so it is no state."""


def kind_of(value: object, depth: int = _DEEPEST) -> Kind:
    """Return the kind of a value. Of a long container, only the first items count."""
    if type(value) in ATOMS or value is MISSING or _is_numpy_number(value):
        return Kind.DATA
    if isinstance(value, Tensor):
        return Kind.GRAPH if value.grad_fn is not None else Kind.DATA if is_plain(value) else Kind.OPAQUE
    if not depth:
        return Kind.OPAQUE
    if isinstance(value, (tuple, frozenset, *MUTABLE)):
        items = islice(_items(value), 2 * MOST_ITEMS)
        least = Kind.OPAQUE if hasattr(value, "_fields") else Kind.DATA
        return max(least, max((kind_of(each, depth - 1) for each in items), default=least))
    held = getattr(value, "__dict__", {}).values()  # such as the tensors of a distribution
    return Kind.GRAPH if any(isinstance(each, Tensor) and each.grad_fn is not None for each in held) else Kind.OPAQUE


def is_plain(value: Any) -> bool:
    """Whether a value is a dense tensor that has numbers, and no part in autograd."""
    if not isinstance(value, Tensor) or isinstance(value, nn.Parameter) or hasattr(value, "__tensor_flatten__"):
        return False
    return value.layout is torch.strided and not (value.requires_grad or value.is_meta or value.is_quantized)


def _is_numpy_number(value: Any) -> bool:
    return (
        type(value).__module__ == "numpy" and hasattr(value, "dtype") and not value.ndim and value.dtype.kind in "biuf"
    )


def _items(container: Any) -> Iterable[Any]:
    return chain.from_iterable(container.items()) if isinstance(container, dict) else container


def encoded(value: Any, earlier: Mapping[int, Any], depth: int = _DEEPEST) -> Any:
    """Return the saved form of a value: itself, or a list that begins with its type. Raises TypeError unless `DATA`.

    `earlier` has copies of containers and tensors by their `id`, which are saved in their place.
    """
    if type(value) in ATOMS:
        return value
    if value is MISSING:
        return ["missing"]
    if _is_numpy_number(value):
        return ["numpy", value.dtype.name, value.item()]
    if is_plain(value):
        return ["tensor", earlier.get(id(value), value), not value.is_cpu]
    if not depth or not isinstance(value, (tuple, frozenset, *MUTABLE)):
        raise TypeError(f"a {type(value).__name__} cannot be saved")
    items = [encoded(each, earlier, depth - 1) for each in _items(earlier.get(id(value), value))]
    if isinstance(value, deque):
        return ["deque", items, value.maxlen]
    if isinstance(value, defaultdict) and value.default_factory in _FACTORIES.values():
        return ["defaultdict", items, value.default_factory.__name__]  # type: ignore[union-attr]
    name = next(each.__name__ for each in type(value).__mro__ if _CONTAINERS.get(each.__name__) is each)
    return [name, sorted(items, key=repr) if isinstance(value, set | frozenset) else items]


def decoded(saved: Any, device: torch.device, into: Any = None) -> Any:
    """Return the value that `encoded` has saved. A tensor or a container is loaded into `into`, if that is like it.

    Otherwise a tensor from a GPU goes to `device`.
    """
    value: Any
    match saved:
        case ["missing"]:
            return MISSING
        case ["numpy", dtype, number]:
            import numpy as np

            return np.dtype(dtype).type(number)
        case ["tensor", tensor, was_on_device]:
            if not is_plain(into):
                return copy_of(tensor).to(device if was_on_device else "cpu")
            overwrite(into, tensor.to(into.device))
            return into
        case ["deque", items, longest]:
            value = deque((decoded(each, device) for each in items), longest)
        case ["defaultdict", items, factory]:
            value = defaultdict(_FACTORIES[factory], decoded(["dict", items], device))
        case [name, items]:
            kind, items = _CONTAINERS[name], [decoded(each, device) for each in items]
            value = kind(dict(zip(items[::2], items[1::2], strict=True)) if issubclass(kind, dict) else items)
        case _:
            return saved
    if not (isinstance(into, MUTABLE) and isinstance(into, type(value))):
        return value
    refill([(into, value)])
    return into
