"""Copies of many tensors in one flat buffer.

For a small tensor, torch's call overhead exceeds the copying. Here one call copies all tensors, and one compares all.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor
from torch.nn.functional import pad

from coxless._internal.pytorch.private import copy_each
from coxless._internal.trees.subclasses import has_inner, plain_tensors, with_inner

_ALIGNED = 16
"""The alignment of each copy in bytes. A view with another dtype has to begin at a multiple of its element size."""
_WORD = torch.int64


class Copies:
    """A reusable flat buffer that holds a copy of each of several tensors."""

    def __init__(self, tensors: Sequence[Tensor], device: torch.device) -> None:
        """Allocates a zeroed buffer on `device` for the dtypes and shapes of `tensors`. `fill` copies the values."""
        self._has_inner = any(map(has_inner, tensors))
        plain = self._plain(tensors)
        sizes = [tensor.nbytes for tensor in plain]
        room = [-(-size // _ALIGNED) * _ALIGNED for size in sizes]
        self.memory = torch.zeros(sum(room), dtype=torch.uint8, device=device)
        """The whole buffer, as bytes."""
        self._views = [
            part[:size].view(tensor.dtype).view(tensor.shape)
            for part, size, tensor in zip(torch.split(self.memory, room), sizes, plain, strict=True)
        ]
        views = iter(self._views)
        self.each = [with_inner(tensor, lambda _: next(views)) for tensor in tensors]
        """One view of the buffer for each tensor."""
        rooms = iter(room)
        words = (sum(next(rooms) for _ in plain_tensors(tensor)) // _WORD.itemsize for tensor in tensors)
        self._places = list(pairwise(accumulate(words, initial=0)))

    def _plain(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        return [each for tensor in tensors for each in plain_tensors(tensor)] if self._has_inner else list(tensors)

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def put_into(self, tensors: Sequence[Tensor]) -> None:
        """Copies the flat buffer into `tensors`, which undoes `fill`."""
        if self.each:
            copy_each(self._plain(tensors), self._views)

    @torch.no_grad()  # type: ignore[untyped-decorator]  # torch's types are not followed
    def fill(self, tensors: Sequence[Tensor]) -> None:
        """Copies `tensors` into the flat buffer. Their dtypes and shapes must be those given to the constructor."""
        if self.each:
            copy_each(self._views, self._plain(tensors))

    def spans(self, indices: Sequence[int]) -> Tensor:
        """Returns where the tensors with these indices begin and end in the buffer, for `differs_on_device`."""
        return torch.tensor([self._places[index] for index in indices], device=self.memory.device)

    def differs_on_device(self, others: Copies, spans: Tensor) -> Tensor:
        """As `differs_from` for the tensors of `spans`, but the result stays on the device, so nothing waits."""
        counts = pad((self.memory.view(_WORD) != others.memory.view(_WORD)).cumsum(0), (1, 0))[spans]
        return counts[:, 0] != counts[:, 1]

    def differs_from(self, others: Copies) -> list[bool]:
        """Returns for each tensor whether it differs in any bit in `others`, which has the same dtypes and shapes."""
        words = self.memory.numel() // _WORD.itemsize
        if not words:
            return [False] * len(self.each)
        # A bytearray, which Python can search without further torch calls.
        differ = bytearray(words)
        torch.frombuffer(differ, dtype=torch.bool).copy_(self.memory.view(_WORD) != others.memory.view(_WORD))
        return [differ.find(1, start, end) >= 0 for start, end in self._places]
