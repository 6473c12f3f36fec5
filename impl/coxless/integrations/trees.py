"""Copies the values of callbacks, layers and logs into trees that can be sent, and back with their types and devices.

In a tree, a tuple is a kind and its contents.
"""

from __future__ import annotations

import contextlib
import json
import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coxless.training.elastic import generators

SCALARS = frozenset({type(None), bool, int, float, str})
GENERATORS = (torch.Generator, np.random.Generator, random.Random)
_SEQUENCES: dict[str, Any] = {each.__name__: each for each in (tuple, set, frozenset, torch.Size)}
_MAPPINGS: dict[str, Any] = {each.__name__: each for each in (dict, OrderedDict, Counter, defaultdict)}
_FACTORIES = {each.__name__: each for each in (int, float, list, dict, set)}
_STACK_FROM = 8
"""From this length on, a list of like tensors travels as one tensor."""


class NotPlainError(TypeError):
    """A value is no number, string, path, tensor, array or generator, and no container of these."""

    def __init__(self, what: str) -> None:
        super().__init__(what)
        self.what = what

    def __str__(self) -> str:
        return f"{self.what} cannot be sent to another rank"


def encode(value: Any, elsewhere: Callable[[Tensor], Any] | None = None) -> Any:
    """Return a tree of copies. Raises NotPlainError.

    Args:
        value: What to copy.
        elsewhere: May take a tensor out of the tree, by returning a key for it instead of None. Without it a parameter
            is refused, since a copy could not stand in for it.
    """
    try:
        return _encode(value, elsewhere)
    except RecursionError:
        raise NotPlainError("a container that holds itself") from None


def encode_compactly(value: Any) -> Any:
    """As `encode`, but one string where JSON gives an equal value back: that is many times faster to send."""
    with contextlib.suppress(TypeError, ValueError):
        if json.loads(text := json.dumps(value)) == value:
            return "json", text
    return encode(value)


def is_plain(value: Any) -> bool:
    """Whether `encode` takes it."""
    try:
        encode(value)
    except NotPlainError:
        return False
    return True


def _encode(value: Any, elsewhere: Callable[[Tensor], Any] | None) -> Any:
    kind = type(value)
    if kind in SCALARS:
        return value
    if isinstance(value, Tensor):
        return _encode_tensor(value, elsewhere)
    if kind is list:
        if elsewhere is None and len(value) >= _STACK_FROM and _are_alike(value):
            with torch.no_grad():
                return "stack", _encode_tensor(torch.stack(value), None)
        return [_encode(each, elsewhere) for each in value]
    if kind is dict and all(isinstance(key, str) for key in value):
        return {key: _encode(each, elsewhere) for key, each in value.items()}
    if _MAPPINGS.get(kind.__name__) is kind:
        factory: Any = getattr(value, "default_factory", None)
        pairs = [[_encode(key, None), _encode(each, elsewhere)] for key, each in value.items()]
        return kind.__name__, pairs, factory.__name__ if factory in _FACTORIES.values() else None
    if _SEQUENCES.get(kind.__name__) is kind:
        return kind.__name__, _encode(list(value), elsewhere)
    if kind is deque:
        return "deque", _encode(list(value), elsewhere), value.maxlen
    if isinstance(value, Path):
        return "path", str(value)
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
        return "numpy", torch.from_numpy(np.array(value, order="C")), isinstance(value, np.generic)
    if kind is torch.Generator:
        return "generator", value.get_state(), value.device.type
    if kind is np.random.Generator:
        return "numpy generator", generators.without_arrays(value.bit_generator.state)
    if kind is random.Random:
        return "random", generators.python_state(value)
    raise NotPlainError(f"a {kind.__name__}")


def _are_alike(values: list[Any]) -> bool:
    plain = all(type(each) is Tensor and each.layout is torch.strided for each in values)
    return plain and len({(each.shape, each.dtype, each.device) for each in values}) == 1


def _encode_tensor(tensor: Tensor, elsewhere: Callable[[Tensor], Any] | None) -> Any:
    if tensor.layout is not torch.strided or tensor.is_meta:
        raise NotPlainError(f"a {tensor.layout} tensor on {tensor.device}")
    if elsewhere is None and isinstance(tensor, nn.Parameter):
        raise NotPlainError("a Parameter")
    if elsewhere is not None and (key := elsewhere(tensor)) is not None:
        return "elsewhere", key, tensor.is_cpu
    if tensor.is_cpu and tensor.ndim == 0 and not tensor.is_complex():
        return "number", tensor.item(), str(tensor.dtype).removeprefix("torch.")
    return "tensor", tensor.detach().clone(), tensor.is_cpu


def decode(
    tree: Any, device: torch.device | str = "cpu", elsewhere: Callable[[Any], Tensor] | None = None, *, live: Any = None
) -> Any:
    """Undo `encode`. The value shares no memory with the tree.

    Args:
        tree: From `encode`.
        device: For the tensors that were not on the CPU.
        elsewhere: Gives the tensor for a key.
        live: What stands in the value's place now. A list, a mapping or a generator is filled in place, since the
            script may know it, too.
    """

    def inner(part: Any, live: Any = None) -> Any:
        return decode(part, device, elsewhere, live=live)

    match tree:
        case list():
            return _filled(live, [inner(each) for each in tree])
        case ("stack", stacked):
            return _filled(live, [each.clone() for each in inner(stacked)])
        case dict():
            return _mapping(dict, list(tree.items()), None, live, inner)
        case (str(kind), list(pairs), factory) if kind in _MAPPINGS:
            return _mapping(_MAPPINGS[kind], [(inner(key), each) for key, each in pairs], factory, live, inner)
        case (str(kind), items) if kind in _SEQUENCES:
            return _SEQUENCES[kind](inner(items))
        case ("deque", items, longest):
            return deque(inner(items), longest)
        case ("json", text):
            return json.loads(text)
        case ("path", text):
            return Path(text)
        case ("number", number, dtype):
            return torch.tensor(number, dtype=getattr(torch, dtype))
        case ("tensor", tensor, on_cpu):
            return tensor.to("cpu" if on_cpu else device, copy=True)
        case ("elsewhere", key, on_cpu) if elsewhere is not None:
            return elsewhere(key).to("cpu" if on_cpu else device, copy=True)
        case ("numpy", tensor, is_scalar):
            array = tensor.cpu().numpy().copy()
            return array[()] if is_scalar else array
        case tuple():
            return _generator(tree, live)
    return tree


def _filled(live: Any, items: list[Any]) -> Any:
    if type(live) is not list:
        return items
    live[:] = items
    return live


def _mapping(kind: type, pairs: list[Any], factory: str | None, live: Any, inner: Callable[[Any, Any], Any]) -> Any:
    if type(live) is not kind:
        live = kind() if factory is None else kind(_FACTORIES[factory])
    makes = getattr(live, "default_factory", None) is not None  # only the live one knows a factory that is a lambda
    items = [(key, inner(each, live[key] if makes else live.get(key))) for key, each in pairs]
    live.clear()
    for key, each in items:
        live[key] = each
    return live


def _generator(tree: tuple[Any, ...], live: Any) -> Any:
    match tree:
        case ("generator", state, device):
            live = live if type(live) is torch.Generator else torch.Generator(device)
            live.set_state(generators.own_bytes(state))
        case ("numpy generator", state):
            if type(live) is not np.random.Generator:
                live = np.random.Generator(getattr(np.random, state["bit_generator"])())
            live.bit_generator.state = generators.with_arrays(state)
        case ("random", state):
            live = live if type(live) is random.Random else random.Random()
            generators.set_python_state(live, state)
        case _:
            raise ValueError(f"the state has a value of the unknown kind {tree[0]!r}")
    return live
