"""`torch.save` and `torch.load` for a state with frozendicts, which `weights_only` refuses.

The file has each as an OrderedDict with an attribute, so that plain `torch.load` still reads it.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

import torch

_FROZEN = "coxless_frozen"


def save(value: object, file: Any) -> None:
    """Write a tree as `torch.save` does. The file needs only `write` and `flush`."""
    torch.save(_converted(value, _thawed), file)


def load(file: Any) -> Any:
    """Read what `save` has written, with the tensors on the CPU. It runs no code from the file."""
    return _converted(torch.load(file, map_location="cpu", weights_only=True, mmap=False), _frozen)


def _thawed(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    if isinstance(mapping, frozendict):
        setattr(mapping := OrderedDict(mapping), _FROZEN, True)
    return mapping


def _frozen(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    return frozendict(mapping) if hasattr(mapping, _FROZEN) else mapping


def _converted(node: Any, convert: Callable[[Mapping[Any, Any]], Mapping[Any, Any]]) -> Any:
    """The tree with each mapping converted. A container in which nothing changes stays the same object."""
    if isinstance(node, list | tuple):
        items = [_converted(each, convert) for each in node]
        return node if all(new is old for new, old in zip(items, node, strict=True)) else type(node)(items)
    if not isinstance(node, dict | frozendict):
        return node
    entries = {key: _converted(each, convert) for key, each in node.items()}
    if any(entries[key] is not each for key, each in node.items()):
        attributes, node = getattr(node, "__dict__", {}), type(node)(entries)
        for name, value in attributes.items():
            setattr(node, name, value)
    return convert(node)
