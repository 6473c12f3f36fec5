"""Resumes a stream at a place under a loader of Accelerate, whose passes make collectives.

Patches:
    - `slice_fn` of a tracked loader that Accelerate dispatches, during its first batch: after a resume, the last batch
      is padded with the same samples.
"""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist

from coxless._internal.patching import replaced
from coxless._internal.trees.packing import pack, unpack
from coxless.savepoints._internal.pytorch.collectives import collective_device
from coxless.savepoints.rank.loading.anatomy import Anatomy
from coxless.savepoints.rank.loading.sources import State


def agreed_place(parts: Anatomy, place: State | None) -> State | None:
    """Return the place at which this rank resumes. Ranks that make collectives all have one, or none has."""
    if not parts.is_collective:
        return place
    consumed = _of_all(place["consumed"] if place else 0)
    if not parts.dispatches:
        return place if all(consumed) else None
    return place or ({"consumed": consumed[0], "bookmarks": None} if consumed[0] else None)


def all_agree(parts: Anatomy, *, same: bool) -> bool:
    """Return whether the place has led to the same batches, on all ranks that begin their passes together."""
    same = all(_of_all(same)) if parts.is_collective else same
    if not same and getattr(getattr(parts.loader, "gradient_state", None), "active_dataloader", None) is parts.loader:
        parts.loader.end()
    return same


def _of_all(number: int) -> list[Any]:
    """As `all_gather_object`, which would unpickle."""
    numbers = torch.zeros(dist.get_world_size(), dtype=torch.int64, device=collective_device())
    numbers[dist.get_rank()] = number
    dist.all_reduce(numbers)
    return list(numbers.tolist())


@contextmanager
def first_dispatch(parts: Anatomy, padding: list[Any], surplus: int) -> Iterator[None]:
    """Within the block, a dispatcher gives the first batch of its iterator.

    Args:
        parts: The dispatcher's.
        padding: Gets the first samples of the pass, with which it pads the last batch. If it has them, they are used.
        surplus: The batches of the inner loader to drop, since its place lies within a global batch.
    """
    from accelerate.utils import send_to_device

    loader: Any = parts.loader
    cut, iterate, calls = loader.slice_fn, parts.base.__iter__, itertools.count()

    def cut_or_recall(*arguments: Any, **named: Any) -> Any:
        if next(calls) or loader._drop_last or loader.state.num_processes == 1:
            return cut(*arguments, **named)
        if padding:
            return send_to_device(padding[0], loader.state.device)
        text, tensors = pack(samples := cut(*arguments, **named))
        padding.append(unpack(text, [each.to("cpu", copy=True) for each in tensors]))
        return samples

    with (
        replaced(loader, "slice_fn", cut_or_recall),
        replaced(parts.base, "__iter__", lambda: itertools.islice(iterate(), surplus, None)),
    ):
        yield
