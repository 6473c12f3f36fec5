"""Averaging gradients over the participants, each by its weight."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor

from coxless.training.group.agreement import exchange_rows, halves
from coxless.training.group.bucket import BUCKET_BYTES, buckets, has_gradient, with_strides_of
from coxless.training.group.epoch_group import EpochGroup


def average_gradients(
    group: EpochGroup,
    parameters: Iterable[Tensor],
    weight: float,
    *,
    bucket_bytes: int = BUCKET_BYTES,
    on_bucket: Callable[[int], None] | None = None,
    device: torch.device | str = "cpu",
) -> float:
    """Replaces every gradient by the mean over the participants, weighted by `weight`: sum(w·g) / sum(w).

    Returns sum(w).

    With the number of samples of the shard as weight and the mean loss over the shard, that is the gradient of the
    whole batch, up to rounding. The result has the same bits on all participants. A gradient that a participant lacks
    counts as zero; one that all lack stays absent, so that the optimizer skips it as it would in a single process. A
    participant of weight 0 contributes nothing, whatever its gradients hold; where all weights are 0, no gradient is
    left. `on_bucket` is called with a number before each exchange. device: where numbers must lie that the backend
    sends.

    Raises TypeError for a sparse gradient; ValueError for a bad weight, and on all when participants give other
    parameters (shapes, types, frozen ones, or in another order); `CollectiveError` when a participant is gone. After
    that the gradients are a mixture and must be dropped.
    """
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    words = repr([(str(parameter.dtype), tuple(parameter.shape)) for parameter in trained])
    digest = int.from_bytes(hashlib.sha256(words.encode()).digest()[:8], "big")
    rows, _ = exchange_rows(group, [checked_weight(weight), *halves(digest)], device=device)
    other = [index for index, row in enumerate(rows) if row[1:] != rows[0][1:]]
    if other:
        raise ValueError(
            f"participant {other[0]} averages other parameters than participant 0: types, shapes or their order differ"
        )
    total = math.fsum(row[0] for row in rows)
    _, counts = exchange_rows(group, [], [has_gradient(p, weight) for p in trained], device=device)
    reduce_gradients(group, trained, counts, weight, total, bucket_bytes=bucket_bytes, on_bucket=on_bucket)
    return total


def checked_weight(weight: float) -> float:
    """The weight of a participant. Raises ValueError for one that is none."""
    if not (math.isfinite(weight) and weight >= 0):
        raise ValueError(f"weight {weight} is not a finite number of 0 or more")
    return float(weight)


def reduce_gradients(
    group: EpochGroup,
    trained: Sequence[Tensor],
    counts: Sequence[int],
    weight: float,
    total: float,
    *,
    bucket_bytes: int = BUCKET_BYTES,
    on_bucket: Callable[[int], None] | None = None,
) -> None:
    """Averages gradients of which it is known who has which.

    Args:
        group: The participants.
        trained: The parameters, the same on all participants.
        counts: For each parameter how many participants have a gradient.
        weight: The weight of this participant.
        total: The sum of all weights.
        bucket_bytes: The size of one exchange.
        on_bucket: Called with a number before each exchange.
    """
    for parameter, count in zip(trained, counts, strict=True):
        if not count:
            parameter.grad = None
    shared = [parameter for parameter, count in zip(trained, counts, strict=True) if count]
    for number, bucket in enumerate(buckets(shared, bucket_bytes)):
        if on_bucket is not None:
            on_bucket(number)
        if weight > 0:
            # Scaled before the sum, which keeps half precision from overflowing.
            parts = [p.new_zeros(p.numel()) if p.grad is None else p.grad.detach().reshape(-1) for p in bucket]
            flat = torch.cat(parts).mul_(weight / total)
        else:
            flat = torch.zeros(sum(p.numel() for p in bucket), dtype=bucket[0].dtype, device=bucket[0].device)
        group.all_reduce(flat)
        for parameter, mean in zip(bucket, torch.split(flat, [p.numel() for p in bucket]), strict=True):
            parameter.grad = with_strides_of(parameter, mean.view_as(parameter))
