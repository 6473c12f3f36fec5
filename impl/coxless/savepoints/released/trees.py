"""Decodes the values that the Trainers have saved of callbacks, layers and logs. A tuple is a kind and its contents."""

import json
import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coxless._internal.trees import generators

_SEQUENCES: dict[str, Any] = {each.__name__: each for each in (tuple, set, frozenset, torch.Size)}
_MAPPINGS: dict[str, Any] = {each.__name__: each for each in (dict, OrderedDict, Counter, defaultdict)}
_FACTORIES = {each.__name__: each for each in (int, float, list, dict, set)}


def decode(
    tree: Any, device: torch.device | str = "cpu", elsewhere: Callable[[Any], Tensor] | None = None, *, live: Any = None
) -> Any:
    """Return the value, which shares no memory with the tree.

    Args:
        tree: As it was saved.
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
        case ("numpy generator", state):
            if type(live) is not np.random.Generator:
                live = np.random.Generator(getattr(np.random, state["bit_generator"])())
        case ("random", state):
            live = live if type(live) is random.Random else random.Random()
        case _:
            raise ValueError(f"the state has a value of the unknown kind {tree[0]!r}")
    generators.set_state(live, state)
    return live
