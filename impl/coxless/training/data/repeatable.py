"""Keeps the last batch, so that a retried step need not load it again."""

from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.private import tree_flatten, tree_unflatten
from coxless._internal.trees.digests import weights_digest

_CONSTANT = (str, bytes, int, float, type(None))


class Repeatable:
    """Keeps a batch for a retry, and detects whether the loop body has written into its tensors.

    It compares checksums, since torch's version counters miss writes through `.data` and numpy. Changes to the batch's
    lists and dictionaries do not matter, since those are rebuilt.
    """

    def __init__(self, batch: Any, digest: int) -> None:
        """Keep `batch`, without copying its tensors. `digest` is what `batch_digest` returned when it was loaded."""
        leaves, self._structure = _flattened(batch)
        self._leaves, self._digest = _detached(leaves), digest

    def again(self) -> Any:
        """Return the kept batch for the retry of a step; None if it has changed, or has no checksum to tell by."""
        if not self._digest or self._digest != batch_digest(self._leaves):
            return None
        leaves = _detached(self._leaves)
        return leaves if self._structure is None else tree_unflatten(leaves, self._structure)


def batch_digest(batch: Any) -> int:
    """Return a checksum of the tensors in a batch of nested lists, tuples and dictionaries.

    It is 0 if the batch holds anything but dense CPU tensors, strings, bytes, numbers and None.
    """
    tensors = [leaf for leaf in _flattened(batch)[0] if not isinstance(leaf, _CONSTANT)]
    return weights_digest(tensors) if all(map(_is_dense_on_the_cpu, tensors)) else 0


def _is_dense_on_the_cpu(leaf: Any) -> bool:
    is_plain = type(leaf) is Tensor and not (leaf.is_quantized or leaf.is_nested)
    return is_plain and leaf.is_cpu and leaf.layout is torch.strided


def _flattened(batch: Any) -> tuple[list[Any], Any]:
    # Most batches are a list of tensors, and for a small one `tree_flatten` is a good part of the loading.
    if type(batch) is list and set(map(type, batch)) == {Tensor}:
        return batch, None
    leaves, structure = tree_flatten(batch)
    return leaves, structure


def _detached(leaves: list[Any]) -> list[Any]:
    return [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in leaves]
