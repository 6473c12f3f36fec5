"""A sum over few participants in one round of messages: each sends its numbers to each, and each adds them up.

For a small tensor this takes half as long as Gloo's ring. For a large one the ring is quicker.
"""

from __future__ import annotations

import torch
from torch import Tensor

MOST_BYTES = 512 << 10
"""Of all participants together."""
MOST_PARTICIPANTS = 8


def suits(tensor: Tensor, size: int) -> bool:
    """Whether so many participants sum this tensor directly. All of them come to the same answer."""
    return bool(1 < size <= MOST_PARTICIPANTS and size * tensor.nbytes <= MOST_BYTES)


class DirectSum:
    """Room for the sum of one flat tensor, step after step."""

    def __init__(self, tensor: Tensor, size: int) -> None:
        """size: the number of participants."""
        self._tensor = tensor
        # On the CPU wherever the tensor lies, so that all round in the same way.
        self._copies, rows = torch.empty(2, size, len(tensor), dtype=tensor.dtype, device="cpu")
        self._total, *self._others = rows
        self.sent, self.came = self._copies.view(torch.uint8), rows.view(torch.uint8)
        """A row of bytes for each participant, and one from each."""

    def fill(self) -> None:
        """Copies the tensor into each row of `sent`."""
        self._copies.copy_(self._tensor)

    def add(self) -> None:
        """Replaces the tensor by the sum of what came.

        It adds one row after the other. The order of `torch.sum` depends on the processor, and so do its last bits.
        """
        for row in self._others:
            self._total.add_(row)
        self._tensor.copy_(self._total)
