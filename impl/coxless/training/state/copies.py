"""Copies of many tensors in one piece of memory.

For small tensors a call of torch takes longer than the copying. Here one call copies all, and one compares all.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from coxless._internal.pytorch.private import copy_each

_ALIGNED = 16
"""Bytes: a view of another type has to begin at a multiple of its size."""
_WORD = torch.int64


class Copies:
    """Room for copies of some tensors. It is made once, and filled again and again."""

    def __init__(self, tensors: Sequence[Tensor], device: torch.device) -> None:
        """Make the room on a device. It is empty: only types and shapes are those of the tensors."""
        sizes = [tensor.nbytes for tensor in tensors]
        room = [-(-size // _ALIGNED) * _ALIGNED for size in sizes]
        self.memory = torch.zeros(sum(room), dtype=torch.uint8, device=device)
        """All of it, as bytes."""
        self.each = [
            part[:size].view(tensor.dtype).view(tensor.shape)
            for part, size, tensor in zip(torch.split(self.memory, room), sizes, tensors, strict=True)
        ]
        """The copies."""
        self._places = list(pairwise(accumulate((size // _WORD.itemsize for size in room), initial=0)))

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def fill(self, tensors: Sequence[Tensor]) -> None:
        """Copies these tensors. They have the types and shapes that were given."""
        if self.each:
            copy_each(self.each, list(tensors))

    def other_than(self, others: Copies) -> list[bool]:
        """Says for each copy whether it differs in any bit from the one in the same place of `others`."""
        words = self.memory.numel() // _WORD.itemsize
        if not words:
            return [False] * len(self.each)
        # In memory that Python can search by itself.
        differ = bytearray(words)
        torch.frombuffer(differ, dtype=torch.bool).copy_(self.memory.view(_WORD) != others.memory.view(_WORD))
        return [differ.find(1, start, end) >= 0 for start, end in self._places]
