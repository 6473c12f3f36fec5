"""The functions of torch.distributed that a training script calls, for the ranks that take part now."""

import logging
from dataclasses import dataclass
from datetime import timedelta

import torch
from torch import Tensor
from torch.distributed import ReduceOp

from coxless.runtime.crew import Crew, join_from_env
from coxless_deprecated.distributed.epochs import Epochs

logger = logging.getLogger("coxless.distributed")


@dataclass
class ProcessGroup:
    """What `init_process_group` has made."""

    crew: Crew
    backend: str
    timeout: timedelta
    epochs: Epochs | None = None
    """The training, once it has begun."""
    asked_early: bool = False
    """The script has asked for its rank or the world size before the first batch, and may have kept the answer."""

    def warn_of_old_answers(self) -> None:
        """Say so if these answers no longer hold."""
        place = self.asked_early and self.epochs is not None and self.epochs.place()
        if place and place[1] != self.crew.world.world_size:
            self.asked_early = False
            logger.error(
                "%d ranks train now, and the script has asked for its rank or the world size when there were %d. If it "
                "keeps them in variables, its shards, means and saves are wrong from here on: call get_rank() and "
                "get_world_size() where they are needed, or start the job with --min-ranks",
                *(place[1], self.crew.world.world_size),
            )


_group: ProcessGroup | None = None


def current() -> ProcessGroup:
    """Returns what `init_process_group` has made. Raises RuntimeError before that."""
    if _group is None:
        raise RuntimeError("there is no process group yet: call init_process_group() first")
    return _group


def init_process_group(backend: str = "gloo", timeout: timedelta = timedelta(minutes=5)) -> None:
    """Joins the ranks that the launcher has started. Does not wait for them: the first batch does.

    Args:
        backend: "gloo" or "nccl".
        timeout: How long the others wait for a rank that is busy, such as the one that saves a checkpoint.

    Raises:
        RuntimeError: There is a process group already.
    """
    global _group
    if _group is not None:
        raise RuntimeError("there is a process group already: call destroy_process_group() before another one")
    _group = ProcessGroup(join_from_env(), backend, timeout)


def destroy_process_group() -> None:
    """Leaves the others, once all have come to the end of their scripts."""
    global _group
    try:
        current().crew.leave()
    finally:
        _group = None


def _place() -> tuple[int, int]:
    group = current()
    place = group.epochs and group.epochs.place()
    group.asked_early |= not place
    return place or (group.crew.rank, group.crew.world.world_size)


def get_rank() -> int:
    """Returns the place of this rank among those that take part now; before the first batch, the launcher's RANK.

    Rank 0 is the one that has been there longest. When it dies, another one takes its place, so ask where you need to
    know.
    """
    return _place()[0]


def get_world_size() -> int:
    """Returns the number of ranks that take part now; before the first batch, the launcher's WORLD_SIZE."""
    return _place()[1]


def all_reduce(tensor: Tensor, op: ReduceOp = ReduceOp.SUM) -> None:
    """Replaces a tensor by its sum over the ranks, or with `ReduceOp.AVG` by its mean.

    Call it after a backward pass, after the loop over the batches, or after the epochs. If a rank has died, it waits
    until that rank is back and has computed its part again.

    Raises:
        IncompleteSumError: The rank has not come back.
        TypeError: The mean of integers is asked for.
        RuntimeError: The ranks exchange nothing at this place of the loop.
        ValueError: It is another operation.
    """
    if op not in (ReduceOp.SUM, ReduceOp.AVG):
        raise ValueError(
            f"all_reduce knows SUM and AVG, and not {op}: to get the numbers of all ranks, sum a tensor of zeros in "
            "which each rank has written its own place"
        )
    if op == ReduceOp.AVG and not (tensor.is_floating_point() or tensor.is_complex()):
        raise TypeError(f"all_reduce got a tensor of {tensor.dtype}, which cannot hold a mean: take torch.float64")
    epochs = current().epochs
    if epochs is None:
        raise RuntimeError("all_reduce works from the first batch on, and the training has not begun")
    with torch.no_grad():
        tensor.copy_(epochs.sum(tensor, mean=op == ReduceOp.AVG))
