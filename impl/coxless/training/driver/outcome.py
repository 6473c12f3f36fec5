"""Tells a replacement that comes after its job's end from a new launch, by a record in the store and the folder."""

import logging
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from coxless._internal.codec import parsed
from coxless.errors import CheckpointError, CoxlessError, RefusalError, TrainingFinishedError
from coxless.protocol.notes import EARLIER_OUTCOME, FOUNDERS, OUTCOME
from coxless.runtime.run_identity import is_made_up
from coxless.storage.ownership import read_owner
from coxless.training.driver.context import Context
from coxless.training.machine.restore import Ending, applicable_ending

logger = logging.getLogger(__name__)


class Outcome(NamedTuple):
    """How a job has ended."""

    position: int
    total: int
    """Of its last loop."""
    founders: int
    """How many members its crew began with."""

    def __str__(self) -> str:
        return str(list(self))


def record_end(context: Context, ending: Ending) -> None:
    """Tell the store and the checkpoint folder that the job's script has ended."""
    if context.machine.first:
        founders = 0
        with suppress(CoxlessError, ValueError):
            founders = int(context.crew.published(FOUNDERS) or 0)
        outcome = str(Outcome(ending.position, ending.total, max(founders, len(ending.roster))))
        context.crew.publish(OUTCOME, outcome)
        if (saver := context.storage.saver) is not None:
            saver.checkpoints.lease.outcome = outcome


def refuse_after_the_end(context: Context) -> None:
    """Stop a new crew that is only a replacement for a job that has ended.

    A command that is run again on purpose has all its ranks, or as many as the last time, or more steps to make.

    Raises:
        TrainingFinishedError: The job has made all its updates. If its checkpoint has the result, that is only logged.
        RefusalError: It has ended by `break`.
    """
    crew, size = context.crew, len(context.crew.iteration.participants)
    is_new, *texts = context.replica.decide("the end of an earlier job", partial(_records, context))
    saved, told = (parsed(Outcome, text) for text in texts)
    outcome = saved or told
    if outcome and size < outcome.founders and applicable_ending(Ending(*outcome[:2], 0, frozenset()), context.machine):
        said = f"the job has ended at position {outcome.position}, and this machine has come too late"
        way_out = f"To train anew with {size} instead of {outcome.founders} members, give another --run-id"
        if outcome.position < outcome.total:
            raise RefusalError(f"{said}. {way_out}")
        logger.warning("%s. %s", said, "Its result is in the checkpoint" if saved else way_out)
        if not saved:
            raise TrainingFinishedError(said)
    if is_new:
        crew.publish(FOUNDERS, str(size))


def _records(context: Context) -> tuple[bool, str, str]:
    """Return whether the crew is new, and if it also lacks ranks, the outcomes in the folder and in the store."""
    crew, saver, saved = context.crew, context.storage.saver, ""
    is_new = context.progress._read(FOUNDERS) is None
    if not is_new or len(crew.iteration.participants) >= crew.world.world_size:
        return is_new, "", ""
    if saver is not None:
        with suppress(OSError, CheckpointError):  # the read of the checkpoint reports it
            read = partial(read_owner, saver.checkpoints.path)
            owner = saver.mount.call(read, grace=saver.grace, waiting=saver.waiting)
            if owner.run == crew.run_id or (is_made_up(owner.run) and is_made_up(crew.run_id)):
                saved = owner.outcome
    return True, saved, context.progress._read(EARLIER_OUTCOME) or ""
