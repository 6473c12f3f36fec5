"""A batch that a failed attempt leaves behind, for the next one."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from coxless._internal.pytorch.private import tree_flatten, tree_unflatten, write_count

_CONSTANT = (str, bytes, int, float, type(None))


class Repeatable:
    """Gives a batch again, unless the loop body has written into it.

    What was done to the containers does not matter: they are made anew.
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
        """Returns the batch; None if it may have changed."""
        if self._writes is None or self._writes != self._count():
            return None
        leaves = [leaf.detach() if isinstance(leaf, Tensor) else leaf for leaf in self._leaves]
        return leaves if self._structure is None else tree_unflatten(leaves, self._structure)

    def _count(self) -> list[int]:
        """How often each tensor was written to."""
        return [write_count(leaf) for leaf in self._leaves if isinstance(leaf, Tensor)]
