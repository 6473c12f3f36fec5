"""An all-reduce in one round of messages: each rank sends its tensor to all others, and adds them up locally.

For a small tensor this takes half as long as Gloo's ring. For a large one the ring is quicker.
"""

import torch
from torch import Tensor

MOST_BYTES = 512 << 10
"""The limit for the tensor's size times the number of ranks."""
MOST_PARTICIPANTS = 8


def suits(tensor: Tensor, size: int) -> bool:
    """Whether the tensor and the group of `size` ranks are small enough for the one-round all-reduce (`DirectSum`).

    It is false for a single rank. All ranks get the same answer.
    """
    return bool(1 < size <= MOST_PARTICIPANTS and size * tensor.nbytes <= MOST_BYTES)


class DirectSum:
    """The send and receive buffers for the one-round all-reduce of a flat tensor. They are reused in each step."""

    def __init__(self, tensor: Tensor, index: int, size: int) -> None:
        """Allocates the send and receive buffers to all-reduce the flat `tensor`, on rank `index` of `size` ranks."""
        self._tensor = tensor
        # The sum is computed on the CPU, whatever the tensor's device, so that all ranks round in the same way.
        rows = torch.empty(size - 1, len(tensor), dtype=tensor.dtype, device="cpu")
        self._copies = None if size == 2 and tensor.is_cpu else torch.empty_like(rows)
        sent = tensor[None] if self._copies is None else self._copies
        in_order: list[Tensor] = [*rows[:index], sent[0], *rows[index:]]
        self._first, *self._between, self._last = in_order
        self.sent, self.came = sent.view(torch.uint8), rows.view(torch.uint8)
        """The send and the receive buffer, as bytes, with one row for each other rank."""
        self.rows = [int(other != index) for other in range(size)]
        """The split sizes of the all-to-all: one row for each other rank, and none for this one."""

    def fill(self) -> None:
        """Copies this rank's tensor into the send buffer, once for each other rank. Call it before the all-to-all.

        With two ranks, a CPU tensor is its own send buffer, and nothing is copied.
        """
        if self._copies is not None:
            self._copies.copy_(self._tensor)

    def add(self) -> None:
        """Replaces this rank's tensor by the sum over all ranks. Call it once the all-to-all has delivered theirs.

        It adds them one by one, in group order. The order of `torch.sum` depends on the processor, and so do its last
        bits.
        """
        for row in self._between:
            self._first.add_(row)
        if self._tensor.is_cpu:
            torch.add(self._first, self._last, out=self._tensor)
        else:
            self._tensor.copy_(self._first.add_(self._last))
