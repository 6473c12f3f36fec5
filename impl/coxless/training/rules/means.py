"""The rule that a mean loss counts in the average by the number of its terms.

`cross_entropy` and `nll_loss` divide by the targets that are not ignored, or by the sum of their class weights. The
average is the gradient of the global batch only if that denominator is in the same ratio to the weight everywhere.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from coxless._internal.pytorch.backward import MeanLoss
from coxless.errors import LoopRuleError
from coxless.training.reports import Number

_TOLERANCE = 1e-5
_MOST_SAMPLES = 4096
WAY_OUT = (
    "So the update depends on how the batch is cut, and changes when a rank dies. Set step.weight to the number of "
    "this rank's targets that count, such as `(labels != -100).sum()`, or to the sum of their class weights. Do that "
    "after step.shard() or Batches, which set it too. With micro_batches(), pass weight=, a function that returns this "
    'number for one micro-batch. If you divide by a number of the global batch yourself, take reduction="sum"'
)


class Ratios(NamedTuple):
    """What one rank tells the others of its mean losses. All are 0 if it has nothing to compare."""

    lowest: Number = 0.0
    """Of the denominators, each divided by its weight in the average."""
    highest: Number = 0.0
    masked: Number = 0.0
    """Above 0 if a denominator is not just the number of targets."""
    known: Number = 0.0


def counts_of(loss: MeanLoss) -> Tensor:
    """Return what each target adds to the denominator of the mean."""
    counts = loss.target != loss.ignore_index
    return counts if loss.weight is None else loss.weight.detach()[loss.target.long() * counts] * counts


def total_of(counts: Tensor) -> Number:
    """Return the denominator of a mean, given `counts_of` it. On a GPU it stays there."""
    total = counts.sum(dtype=torch.float64 if counts.is_floating_point() else None)
    return float(total) if total.is_cpu else total.double()


def is_close(first: float, second: float) -> bool:
    """Whether two denominators or weights are equal, up to the rounding of a sum in float32."""
    return math.isclose(first, second, rel_tol=_TOLERANCE)


def is_even(counts: Tensor, samples: int | None) -> bool:
    """Whether each of so many samples adds the same to a mean, given `counts_of` it. This waits for the device.

    Flattened targets may be ordered by sample or by time. If `samples` is None or does not fit, any number will do.
    """
    size = counts.numel()
    if counts.dim() > 1:
        numbers = [len(counts), *([samples] if samples and not size % samples else [])]
    elif samples and not size % samples:
        numbers = [samples]
    else:
        numbers = [each for each in range(2, min(size, _MOST_SAMPLES) + 1) if not size % each]
    flat = counts.reshape(-1).double()
    sums = (each for n in numbers for each in (flat.view(n, -1).sum(1), flat.view(-1, n).sum(0)))
    return size < 2 or any(is_close(*map(float, each.aminmax())) for each in sums)


def ratios_of(means: Sequence[tuple[Number, int, float]]) -> Ratios:
    """Return what a rank tells of its means, each given by its denominator, its number of targets and its weight."""
    ratios, masked = [total / weight for total, _, weight in means], sum(abs(total - size) for total, size, _ in means)
    if all(isinstance(each, float) for each in ratios):
        return Ratios(min(ratios), max(ratios), masked, 1.0)
    device = next(each.device for each in ratios if isinstance(each, Tensor))
    lowest, highest = torch.stack(
        [torch.as_tensor(each, dtype=torch.float64, device=device) for each in ratios]
    ).aminmax()
    return Ratios(lowest, highest, masked, 1.0)


def check_ratios(position: int, said: Sequence[Sequence[Number]], confirm: Callable[[], None] = lambda: None) -> None:
    """Raise LoopRuleError if the ranks' `Ratios` show a wrong average. `confirm` raises if they came damaged."""
    known = [Ratios._make(map(float, each)) for each in said if each[-1]]
    if not any(each.masked for each in known):
        return
    lowest, highest = min(each.lowest for each in known), max(each.highest for each in known)
    if is_close(lowest, highest):
        return
    confirm()
    raise LoopRuleError(
        f"position {position}: the loss is a mean with ignored targets or class weights, and its denominator is "
        f"{lowest:.6g} times its weight on one rank or micro-batch, and {highest:.6g} times on another. {WAY_OUT}"
    )
