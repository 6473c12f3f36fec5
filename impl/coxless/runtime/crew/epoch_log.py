"""The events with which a rank reports a new membership view."""

import logging

from coxless.events import happened
from coxless.runtime.iteration import Iteration

logger = logging.getLogger(__name__)


def log_epoch(rank: int, iteration: Iteration, previous: Iteration | None, seconds: float) -> None:
    """Report the first iteration of an epoch, for which `advance` has taken `seconds`."""
    participants = iteration.participants
    happened(
        "epoch_began",
        logger,
        logging.INFO,
        "iteration %d, epoch %s: ranks %s",
        iteration.number,
        iteration.epoch,
        ",".join(str(m.rank) for m in participants),
        rank=rank,
        iteration=iteration.number,
        ranks=[member.rank for member in participants],
        joined=[member.rank for member in iteration.joined],
        left=[member.rank for member in iteration.left],
        rejoined=iteration.rejoined,
        seconds=round(seconds, 3),
    )
    if iteration.rejoined and previous is not None:
        happened(
            "left_behind",
            logger,
            logging.WARNING,
            "rank %d was left behind at iteration %d and rejoins at %d",
            rank,
            previous.number,
            iteration.number,
            rank=rank,
            left_at=previous.number,
            iteration=iteration.number,
        )
