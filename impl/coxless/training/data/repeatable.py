"""Keeps the last batch, so that a retried step need not load it again."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from coxless._internal.pytorch.private import tree_flatten, tree_unflatten, write_count

_CONSTANT = (str, bytes, int, float, type(None))


class Repeatable:
    """Keeps a batch for a retry, and detects whether the loop body has written into its tensors.

    Changes to its lists and dictionaries do not matter, since those are rebuilt.
    """

    def __init__(self, batch: Any) -> None:
        # Most batches are a list of tensors, and for a small one `tree_flatten` is a good part of the loading.
        flat = type(batch) is list and set(map(type, batch)) == {Tensor}
        self._structure: Any
        leaves, self._structure = (batch, None) if flat else tree_flatten(batch)
        # A detached tensor has the same memory, and the same count of writes to it.
        self._leaves = [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in leaves]
        countable = flat or all(isinstance(leaf, (Tensor, *_CONSTANT)) for leaf in leaves)
        self._writes = self._count() if countable else None

    def again(self) -> Any:
        """Returns the kept batch for the retry of a step; None if a tensor's version counter shows an in-place write.

        That misses writes through `.data` or numpy. It is also None if the batch has a leaf that cannot be checked:
        anything but a tensor, string, bytes, number or None.
        """
        if self._writes is None or self._writes != self._count():
            return None
        leaves = [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in self._leaves]
        return leaves if self._structure is None else tree_unflatten(leaves, self._structure)

    def _count(self) -> list[int]:
        """Returns the version counter of each tensor in the kept batch, which in-place writes increment."""
        return [write_count(leaf) for leaf in self._leaves if isinstance(leaf, Tensor)]
