"""`torch.save` and `torch.load` for a state with frozendicts and subclasses of Tensor, which `weights_only` refuses.

The file has an OrderedDict with an attribute for the first, and `subclasses.tree_of` for the second, so that plain
`torch.load` still reads it.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

import torch

from coxless._internal.trees.subclasses import CLASS, has_inner, tensor_of, tree_of

_FROZEN = "coxless_frozen"


def save(value: object, file: Any) -> None:
    """Write a tree as `torch.save` does. The file needs only `write` and `flush`."""
    torch.save(_converted(value, _thawed), file)


def load(file: Any) -> Any:
    """Read what `save` has written, with tensors on the CPU and subclasses apart. It runs no code from the file."""
    return _converted(torch.load(file, map_location="cpu", weights_only=True, mmap=False), _frozen)


def with_subclasses(value: Any) -> Any:
    """Put the subclasses of Tensor in a result of `load` together. Raises StateMismatchError for an unknown one."""
    return _converted(value, lambda mapping: tensor_of(mapping) if CLASS in mapping else mapping)


def _thawed(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    if isinstance(mapping, frozendict):
        setattr(mapping := OrderedDict(mapping), _FROZEN, True)
    return mapping


def _frozen(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    return frozendict(mapping) if hasattr(mapping, _FROZEN) else mapping


def _converted(node: Any, convert: Callable[[Mapping[Any, Any]], Any]) -> Any:
    """The tree with each mapping converted, also that of a subclass. An unchanged container stays the same object."""
    if has_inner(node):
        node = tree_of(node)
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
