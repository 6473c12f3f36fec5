"""Maps and copies a tree."""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees.subclasses import with_inner

ATOMS = frozenset({type(None), bool, int, float, str})


def mapped_with_paths(
    tree: Any, change: Callable[[str, Any], Any], leaf: type = Tensor, path: str = "", keeps_frozen: bool = False
) -> Any:
    """A tree with new, plain containers, and each leaf changed. Numbers of numpy become Python's.

    A path reads as Python does: "['state'][0]". With `keeps_frozen`, a frozendict stays one.
    """
    if isinstance(tree, leaf):
        return change(path, tree)
    is_mapping = isinstance(tree, (dict, Mapping))  # the abstract class alone is slow
    if not (is_mapping or isinstance(tree, (list, tuple))):
        return tree.item() if type(tree).__module__ == "numpy" and getattr(tree, "ndim", None) == 0 else tree
    items = {
        key: each if type(each) in ATOMS else mapped_with_paths(each, change, leaf, f"{path}[{key!r}]", keeps_frozen)
        for key, each in (tree.items() if is_mapping else enumerate(tree))
    }
    if keeps_frozen and isinstance(tree, frozendict):
        return frozendict(items)
    if is_mapping:
        return Counter(items) if isinstance(tree, Counter) else items
    return list(items.values()) if isinstance(tree, list) else tuple(items.values())


def mapped(tree: Any, change: Callable[[Any], Any], leaf: type = Tensor) -> Any:
    """As `mapped_with_paths`, for a function of the leaf alone."""
    return mapped_with_paths(tree, lambda _, each: change(each), leaf)


def copied(tree: Any) -> Any:
    """A copy that nothing else refers to."""
    return mapped(tree, copy_of)


def copy_of(tensor: Tensor) -> Tensor:
    """A detached copy with the same layout, which can be written outside of inference mode."""
    with torch.inference_mode(False):
        return with_inner(tensor, lambda each: each.detach().clone())
