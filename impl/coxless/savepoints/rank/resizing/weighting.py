"""Weights the loss where a global batch does not divide among the ranks.

The mean over the ranks of their mean losses is the mean over the samples only if all ranks have as many. So the
backward pass of each begins with its share of the samples, in place of 1. The script's loss keeps its value.

Patches:
    - `torch.autograd.backward`, and the batch sampler of a tracked loader, after a resume with another number of ranks:
      the global batches and their mean loss stay the same.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.private import saved_by
from coxless.savepoints.rank.loading.cursor import Cursor

_MEAN, _SUM = 1, 2
"""Torch's numbers for the `reduction` of a loss."""
_UNEVEN = (
    "A global batch does not divide among the ranks, so loss.backward() is weighted by each rank's share of its "
    "samples. That gives the same update if the loss is a mean over the latest batch."
)
_SUMMED = (
    "The loss is a sum, and each rank now has another number of samples. The updates stay the same only if the script "
    "scales it by the global batch, and not by the rank's own."
)
_MIXED = (
    "A loss follows batches of several loaders that divide differently among the ranks, so it cannot be weighted: "
    "the samples of a rank that has fewer weigh more."
)


class Weighting:
    """Weights each rank's loss by its share of a batch that a resize has split unevenly."""

    def __init__(self, cursors: Sequence[Cursor], warn: Callable[..., None]) -> None:
        self._cursors, self._warn = cursors, warn
        self._consumed: dict[Cursor, int] = {}
        self._feeding: list[Cursor] = []

    def install(self) -> Callable[[], None]:
        """Patch the backward pass, also that of `Tensor.backward`, and return what undoes it."""
        original = torch.autograd.backward

        @functools.wraps(original)
        def backward(tensors: Any, grad_tensors: Any = None, *arguments: Any, **named: Any) -> None:
            if grad_tensors is None:  # else it continues a pass that is weighted already
                tensors = self._weighted(tensors) if isinstance(tensors, Tensor) else [*map(self._weighted, tensors)]
            original(tensors, grad_tensors, *arguments, **named)

        torch.autograd.backward = torch.compiler.disable(backward)
        return functools.partial(setattr, torch.autograd, "backward", original)

    def _weighted(self, loss: Tensor) -> Tensor:
        consumed = {each: each.consumed for each in self._cursors if each.is_open and each.consumed}
        moved = [each for each, count in consumed.items() if count != self._consumed.get(each)]
        self._consumed, self._feeding = consumed, moved or [each for each in self._feeding if each in consumed]
        shares = [each.resplit.share_of(each.consumed - 1) for each in self._feeding if each.resplit is not None]
        if len({weight for _, weight in shares}) != 1:
            if shares:
                self._warn(_MIXED)
            return loss
        samples, weight = shares[0]
        if is_sum(loss, samples or 1):
            self._warn(_SUMMED)
            weight = min(samples, 1)  # a rank without a sample of its own repeats one
        elif weight != 1:
            self._warn(_UNEVEN)
        with torch.enable_grad():
            return loss if weight == 1 else loss * weight


def is_sum(loss: Tensor, samples: int) -> bool:
    """Whether the scalar end of its graph has a sum, and neither a mean nor a division by this number of samples."""
    found, seen, nodes = False, set(), [loss.grad_fn]
    while nodes:
        if (node := nodes.pop()) is None or node in seen:
            continue
        seen.add(node)
        name, reduction = node.name(), saved_by(node, "reduction")
        if reduction == _MEAN or name.startswith("Mean") or (name.startswith("Div") and _divisor(node) == samples):
            return False
        if reduction == _SUM or name.startswith("Sum"):
            found = True
        elif name.startswith(("AddB", "SubB", "MulB", "DivB", "NegB", "ToCopyB")):
            nodes += [each for each, _ in node.next_functions]
    return found


def _divisor(node: Any) -> object:
    """One on a device is not waited for."""
    other = saved_by(node, "other")
    if not isinstance(other, Tensor):
        return other
    return other.item() if other.is_cpu and other.numel() == 1 else None
