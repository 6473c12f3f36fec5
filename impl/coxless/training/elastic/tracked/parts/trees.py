"""Trees of containers, numbers and tensors, as `state_dict` methods return them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from torch import Tensor

from coxless.training.state.delta.rooms import copy_of


def mapped(tree: Any, change: Callable[[Tensor], Any]) -> Any:
    """A tree with new containers, and each tensor changed. Numbers of numpy become Python's."""
    if tree is None or type(tree) in (int, float, str, bool):
        return tree
    if isinstance(tree, Tensor):
        return change(tree)
    if isinstance(tree, dict):
        items = {key: mapped(value, change) for key, value in tree.items()}
        return Counter(items) if type(tree) is Counter else items
    if isinstance(tree, list | tuple):
        values = [mapped(value, change) for value in tree]
        return values if isinstance(tree, list) else tuple(values)
    return tree.item() if type(tree).__module__ == "numpy" and getattr(tree, "ndim", None) == 0 else tree


def copied(tree: Any) -> Any:
    """A copy that nothing else refers to."""
    return mapped(tree, copy_of)
