"""The values that scripts keep in callbacks and logs, as trees that can be sent: sets and numpy's numbers, too.

In a tree, a tuple is a kind and its contents.
"""

from __future__ import annotations

import builtins
import contextlib
import json
import random
from collections import Counter, OrderedDict, defaultdict, deque
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coxless.training.elastic import generators

_SCALARS = frozenset({type(None), bool, int, float, str})
_SEQUENCES: dict[str, Any] = {each.__name__: each for each in (tuple, set, frozenset)}
_MAPPINGS: dict[str, Any] = {each.__name__: each for each in (dict, OrderedDict, Counter, defaultdict)}
GENERATORS = (torch.Generator, np.random.Generator, random.Random)
_FACTORIES = (int, float, list, dict, set)


class NotPlainError(TypeError):
    """A value is no number, string, tensor, array or generator, and no container of these."""


def to_tree(value: Any) -> Any:
    """A copy of the value that can be sent. Raises NotPlainError."""
    try:
        return _tree(value)
    except RecursionError:
        raise NotPlainError("a container that holds itself") from None


def to_compact_tree(value: Any) -> Any:
    """As `to_tree`, but one string where JSON gives an equal value back: that is many times faster to send."""
    with contextlib.suppress(TypeError, ValueError):
        if json.loads(text := json.dumps(value)) == value:
            return "json", text
    return to_tree(value)


def is_plain(value: Any) -> bool:
    """Whether `to_tree` takes it."""
    try:
        to_tree(value)
    except NotPlainError:
        return False
    return True


def _tree(value: Any) -> Any:
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind is list:
        return [_tree(each) for each in value]
    if _MAPPINGS.get(kind.__name__) is kind:
        factory = getattr(value, "default_factory", None)
        items = [[_tree(key), _tree(each)] for key, each in value.items()]
        return kind.__name__, items, factory.__name__ if factory in _FACTORIES else None
    if _SEQUENCES.get(kind.__name__) is kind:
        return kind.__name__, [_tree(each) for each in value]
    if kind is deque:
        return "deque", [_tree(each) for each in value], value.maxlen
    if isinstance(value, Tensor) and not isinstance(value, nn.Parameter) and value.layout is torch.strided:
        return "tensor", value.detach().clone(), value.is_cpu
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        return "array" if isinstance(value, np.ndarray) else "number", torch.from_numpy(np.array(value, order="C"))
    if kind is torch.Generator:
        return "generator", value.get_state(), value.device.type
    if kind is np.random.Generator:
        return "numpy generator", generators.without_arrays(value.bit_generator.state)
    if kind is random.Random:
        return "random", generators.python_state(value)
    raise NotPlainError(f"a {kind.__name__}")


def from_tree(tree: Any, device: torch.device | str = "cpu", live: Any = None) -> Any:
    """The value again. It shares no memory with the tree.

    Args:
        tree: From `to_tree`.
        device: For the tensors that were not on the CPU.
        live: What stands in the value's place now. A container is filled in place: the script may know it, too.
    """
    match tree:
        case list():
            items = [from_tree(each, device) for each in tree]
            if type(live) is not list:
                return items
            live[:] = items
            return live
        case (str(kind), list(pairs), factory) if kind in _MAPPINGS:
            return _mapping(kind, pairs, factory, device, live)
        case (str(kind), list(items)) if kind in _SEQUENCES:
            return _SEQUENCES[kind](from_tree(items, device))
        case ("json", text):
            return json.loads(text)
        case ("deque", items, longest):
            return deque(from_tree(items, device), longest)
        case ("tensor", tensor, on_cpu):
            return tensor.to("cpu" if on_cpu else device, copy=True)
        case ("array", tensor):
            return tensor.numpy().copy()
        case ("number", tensor):
            return tensor.numpy()[()]
        case ("generator", state, kind):
            generator = live if type(live) is torch.Generator else torch.Generator(kind)
            return generator.set_state(generators.own_bytes(state))
        case ("numpy generator", state):
            if type(live) is not np.random.Generator:
                live = np.random.Generator(getattr(np.random, state["bit_generator"])())
            live.bit_generator.state = generators.with_arrays(state)
            return live
        case ("random", state):
            python = live if type(live) is random.Random else random.Random()
            generators.set_python_state(python, state)
            return python
    return tree


def _mapping(kind: str, pairs: list[Any], factory: str | None, device: torch.device | str, live: Any) -> Any:
    if type(live) is not _MAPPINGS[kind]:
        live = _MAPPINGS[kind]()
        if factory is not None:
            live.default_factory = getattr(builtins, factory)
    makes = getattr(live, "default_factory", None) is not None  # only the live one knows a factory that is a lambda
    keyed = [(from_tree(key), each) for key, each in pairs]
    items = [(key, from_tree(each, device, live[key] if makes else live.get(key))) for key, each in keyed]
    live.clear()
    for key, each in items:
        live[key] = each
    return live
