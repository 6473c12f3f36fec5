"""Ends the whole job when one rank raises LoopRuleError.

That rank writes its message to the store, and votes no. After each iteration that fails or changes the participants,
the others look for such a message, and raise it too. A step without a failure reads nothing.
"""

import logging
import os
from contextlib import suppress

from coxless.errors import CollectiveError, CoxlessError, LoopRuleError
from coxless.protocol.text import printable
from coxless.protocol.variables import variable
from coxless.training.driver.context import Context
from coxless.training.group.crew_interface import IterationLike
from coxless.training.machine.refusal import binds
from coxless.training.machine.steps import may_save

logger = logging.getLogger(__name__)


def refusal_of_others(context: Context, iteration: IterationLike) -> str | None:
    """Return the message with which a rank has ended the job before `iteration`; None if none has, or it is unknown."""
    context.joined_in = context.joined_in or iteration.number

    def read() -> str | None:
        if (found := context.progress.refusal()) is None:
            return None
        (refused, message), over = found, context.progress.refusal_over()
        is_restart = variable("TORCHELASTIC_RESTART_COUNT", os.environ) not in ("0", None)
        is_of_the_job = is_restart or any(iteration.holders)
        if binds(refused, now=iteration.number, joined=context.joined_in, over=over, is_of_the_job=is_of_the_job):
            return printable(message, lines=True)
        if over < refused < context.joined_in:
            context.progress.end_refusal(refused)
        return None

    with suppress(CollectiveError):  # the refusing rank's leaving changes the participants, so this is read again
        return context.replica.decide("a look for a refusal", read)
    return None


def announce(context: Context, error: BaseException | None) -> None:
    """If `error` is this rank's own LoopRuleError, write it to the store, unless another rank has been faster."""
    iteration = context.crew.iteration
    if isinstance(error, LoopRuleError) and context.refused_by_others is None and iteration is not None:
        with suppress(CoxlessError):
            if context.progress.refuse(iteration.number, str(error)):  # the vote may wait long for the other ranks
                logger.error("position %d: this rank ends the job: %s", context.state.position, error)


def end_job(context: Context, error: LoopRuleError) -> None:
    """Vote no, so that the other ranks end too, and save the committed state if that falls to this rank.

    All ranks of a replica call it as they leave the crew. The vote also shows whether the usual writer is alive.
    """
    crew, is_writer = context.crew, may_save(context.machine)
    context.participants.close_group()
    if is_writer and context.state.position:
        context.rescue(error)
    if context.refused_by_others is None:
        with suppress(CoxlessError):
            if crew.iteration is None:
                crew.advance(False, holds=False)
                announce(context, error)
            crew.expect_no_update()
            crew.advance(False, holds=context.machine.holds)
    if not is_writer and context.state.position:
        context.rescue(error)
