"""A differentiable all-gather, for a loss that needs the samples of all ranks. See `Step.all_gather`.

The update minimizes sum(w·L) / sum(w), with each rank's loss L and weight w. So the backward pass all-reduces w·dL for
the gathered tensor. Each rank takes its own rows of that, divided by its w, which the gradient average multiplies in.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from coxless.errors import StateMismatchError
from coxless.training.driver.participants import Participants
from coxless.training.group.agreement import exchange_rows


def gather_rows(participants: Participants, tensor: Tensor, *, counts: bool) -> tuple[dict[int, int], Tensor]:
    """All-gathers along dimension 0. Returns where each rank's rows start, and the result. counts: this rank has any.

    Raises:
        StateMismatchError: The ranks' tensors differ in more than their length.
        CollectiveError: A rank is gone.
    """
    group, kind = participants.group, f"{tensor.dtype} with rows of shape {tuple(tensor.shape[1:])}"
    is_trained = tensor.requires_grad and torch.is_grad_enabled()
    own = [len(tensor) if counts else 0, zlib.crc32(kind.encode()), is_trained]
    table, _ = exchange_rows(group, own, device=participants.device)
    if len({tuple(row[1:]) for row in table}) > 1:
        raise StateMismatchError(
            f"step.all_gather() got {kind}, with requires_grad={is_trained}, and another rank gave something else. "
            "The tensors of the ranks may differ only in their length"
        )
    lengths = [int(row[0]) for row in table]
    starts = {row.rank: sum(lengths[:index]) for index, row in enumerate(participants.rows)}
    # An all-reduce, since a backend need not have an all-gather. Each element is added to zeros, which is exact.
    dtype = torch.uint8 if tensor.dtype is torch.bool else tensor.dtype
    whole = torch.zeros(sum(lengths), *tensor.shape[1:], dtype=dtype, device=participants.device)
    if counts:
        whole.narrow(0, sum(lengths[: group.index]), len(tensor)).copy_(tensor.detach())
    group.all_reduce(whole)
    return starts, whole.to(tensor.dtype)


class Gathered(torch.autograd.Function):  # type: ignore[misc]  # torch's types are not followed
    """Ties the result of `gather_rows` to this rank's part in the autograd graph."""

    @staticmethod
    def forward(context: Any, own: Tensor, whole: Tensor, backward: Callable[[Tensor], Tensor]) -> Tensor:
        """Returns a copy of `whole` on the device of `own`. backward: turns its gradient into that of `own`."""
        context.own_gradient = backward
        return whole.to(own.device, copy=True)

    @staticmethod
    @torch.autograd.function.once_differentiable  # type: ignore[untyped-decorator]
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        """Returns the gradient of this rank's part."""
        return context.own_gradient(gradient), None, None
