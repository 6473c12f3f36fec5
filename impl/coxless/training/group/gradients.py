"""Averaging gradients over the participants, each by its weight."""

import cmath
import hashlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import compress
from operator import attrgetter

import torch
from torch import Tensor
from torch.nn.utils import get_total_norm

from coxless._internal.pytorch.private import sparse_parts
from coxless.training.group.agreement import exchange_rows, halves
from coxless.training.group.bucket import BUCKET_BYTES, Bucket, buckets, has_gradient
from coxless.training.group.epoch_group import EpochGroup

_JOINED_BYTES = 256 << 10
_IS_CPU, _KIND = attrgetter("is_cpu"), attrgetter("shape", "dtype")


def average_gradients(
    group: EpochGroup,
    parameters: Iterable[Tensor],
    weight: float,
    *,
    bucket_bytes: int = BUCKET_BYTES,
    on_bucket: Callable[[int], None] | None = None,
    device: torch.device | str = "cpu",
) -> float:
    """Replaces every gradient by its mean over the group's ranks, sum(w·g) / sum(w), and returns sum(w).

    With this rank's number of samples as `weight` and the mean loss over them, that is the gradient of the whole
    batch, up to rounding. The result has the same bits on all ranks. A gradient that a rank lacks counts as zero. One
    that all lack stays None, so that the optimizer skips it as it would in a single process.

    Args:
        group: The ranks that average.
        parameters: The same on all ranks, in the same order.
        weight: This rank's w. With 0 it contributes nothing, whatever its gradients hold. If all weights are 0, no
            gradient is left.
        bucket_bytes: How many bytes of gradients are sent at once.
        on_bucket: Called with each bucket's number before it is sent.
        device: The device on which the backend takes tensors.

    Raises:
        TypeError: A gradient is sparse.
        ValueError: The weight is invalid. Or, on all ranks, their lists of trainable parameters differ in dtypes or
            shapes. Another order among parameters of one dtype and shape is not noticed.
        CollectiveError: A collective has failed, as when a rank is gone. Drop the gradients: they are partly averaged.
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
    for parameter, count in zip(trained, counts, strict=True):
        if not count:
            parameter.grad = None
    for number, part in enumerate(buckets(list(compress(trained, counts)), bucket_bytes)):
        if on_bucket is not None:
            on_bucket(number)
        bucket = Bucket(part, like=part[0])
        bucket.look(weight)
        bucket.start(group, weight / total)
        group.finish()
        bucket.take([True] * len(part))
    return total


def checked_weight(weight: float) -> float:
    """Returns a rank's weight in the gradient average as a float. Raises ValueError if negative or not finite."""
    if not (math.isfinite(weight) and weight >= 0):
        raise ValueError(f"weight {weight} is not a finite number of 0 or more")
    return float(weight)


def all_finite(gradients: Iterable[Tensor | None]) -> bool:
    """Whether no gradient has a NaN or an infinity. If none has, the check nearly always costs only one device sync."""
    dense = [sparse_parts(each)[1] if each.is_sparse else each for each in gradients if each is not None]
    totals = map(Tensor.sum, _joined(dense)) if all(map(_IS_CPU, dense)) else [get_total_norm(dense)]
    # A finite total proves that all its values are finite. One that is not finite may merely have overflowed.
    return all(cmath.isfinite(each.item()) for each in totals) or all(each.isfinite().all() for each in dense)


def _joined(tensors: list[Tensor]) -> Iterator[Tensor]:
    """Yields tensors that have all elements of `tensors`. Small ones of one shape are concatenated, to save calls."""
    alike: dict[object, list[Tensor]] = defaultdict(list)
    for kind, tensor in zip(map(_KIND, tensors), tensors, strict=True):
        alike[kind].append(tensor)
    for same in alike.values():
        count, join = _JOINED_BYTES // (same[0].nbytes or 1), torch.cat if same[0].dim() else torch.stack
        yield from same if count < 2 else (join(same[at : at + count]) for at in range(0, len(same), count))
