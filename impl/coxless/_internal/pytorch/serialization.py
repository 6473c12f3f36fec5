"""`torch.save` and `torch.load` for a state with frozendicts and subclasses of Tensor, which `weights_only` refuses.

The file has an OrderedDict with an attribute for the first, and `subclasses.tree_of` for the second, so that plain
`torch.load` still reads it.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from itertools import batched, chain
from operator import is_
from typing import Any

import torch
from torch import Tensor
from torch.utils.serialization import config

from coxless._internal.trees.mapping import ATOMS
from coxless._internal.trees.subclasses import CLASS, has_inner, tensor_of, tree_of

_FROZEN = "coxless_frozen"
_ALIGNMENT = {"save.storage_alignment": 64}
"""Torch computes the offsets in a file from this setting, which a script may change."""


def save(value: object, file: Any) -> None:
    """Write a tree as `torch.save` does, without the zip file's CRCs. The file needs only `write` and `flush`."""
    with config.patch(_ALIGNMENT | {"save.compute_crc32": False}):  # torch ignores them, and they take most of its time
        torch.save(_converted(value, _thawed), file)


def load_without_data(file: Any) -> Any:
    """Read what `save` has written, with meta tensors and subclasses apart. It runs no code from the file."""
    with config.patch(_ALIGNMENT):
        return _converted(torch.load(file, map_location="meta", weights_only=True, mmap=False), _frozen)


def offset_of(tensor: Tensor) -> int:
    """Where the first element of a tensor from `load_without_data` lies in its file, in bytes."""
    return int(tensor.untyped_storage()._checkpoint_offset + tensor.storage_offset() * tensor.itemsize)


def with_subclasses(value: dict[str, Any]) -> dict[str, Any]:
    """Put the subclasses of Tensor in a loaded tree together. Raises StateMismatchError for an unknown one."""
    return dict(_converted(value, lambda mapping: tensor_of(mapping) if CLASS in mapping else mapping))


def mapped(tree: Any, leaf: type, change: Callable[[Any], Any]) -> Any:
    """The tree with each leaf of this type changed, in the order of `pack`. All containers keep their types."""
    return _converted(tree, lambda mapping: mapping, leaf, change)


def _thawed(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    if isinstance(mapping, frozendict):
        setattr(mapping := OrderedDict(mapping), _FROZEN, True)
    return mapping


def _frozen(mapping: Mapping[Any, Any]) -> Mapping[Any, Any]:
    return frozendict(mapping) if hasattr(mapping, _FROZEN) else mapping


def _converted(
    node: Any, convert: Callable[[Mapping[Any, Any]], Any], leaf: Any = (), change: Callable[[Any], Any] = repr
) -> Any:
    """The tree with each mapping converted, also that of a subclass. An unchanged container stays the same object."""
    if type(node) in ATOMS:
        return node
    if isinstance(node, leaf):
        return change(node)
    if has_inner(node):
        node = tree_of(node)
    is_mapping = isinstance(node, dict | frozendict)
    if not (is_mapping or isinstance(node, list | tuple)):
        return node
    old = [*chain.from_iterable(node.items())] if is_mapping else node
    new = [_converted(each, convert, leaf, change) for each in old]
    if not all(map(is_, new, old, strict=True)):
        attributes, node = (
            getattr(node, "__dict__", {}),
            type(node)(dict(batched(new, 2, strict=True)) if is_mapping else new),
        )
        for name, value in attributes.items():
            setattr(node, name, value)
    return convert(node) if is_mapping else node
