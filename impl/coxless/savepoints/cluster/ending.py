"""The end of a job on several machines: its last savepoint goes to the checkpoint folder, or to a rescue folder."""

import logging
from contextlib import suppress
from functools import partial

from coxless.errors import CheckpointError, CorruptStateError
from coxless.protocol.text import printable
from coxless.savepoints.cluster import transfer
from coxless.savepoints.cluster.context import Contact, Context
from coxless.savepoints.cluster.peers import within
from coxless.savepoints.cluster.planning import is_whole
from coxless.savepoints.cluster.records import Outcome, Plan
from coxless.savepoints.images import Remote
from coxless.savepoints.launcher.archiver import STALLED
from coxless.savepoints.launcher.holdings import Held, Parts

logger = logging.getLogger(__name__)


def _never() -> bool:
    """The supervisor stops waiting for this thread instead."""
    return False


def end_together(context: Context, contact: Contact, plan: Plan) -> bool:
    """Each machine writes its parts, and the first sees that they are all there. False: the members have changed."""
    holdings, crew, saved = context.holdings, contact.crew, plan.saved
    assert plan.ending is not None
    if plan.ending.outcome is not Outcome.STOPPED:  # a machine that comes now can take that job over
        context.ending = plan.ending
    held = saved and context.copies.get(saved.number)
    if holdings.archiver is not None and saved and held:
        own = {ranks: held.parts[ranks] for ranks in plan.written_by(contact.me)}
        holdings.write_last(holdings.archiver, saved, own, _never)
    decision = crew.vote(ok=True)
    if not (decision.committed and decision.same_members):
        return False
    decision = crew.vote(ok=crew.iteration.index > 0 or _secure(context, contact, plan))
    if decision.same_members and not decision.committed:
        end_alone(context)
    return decision.same_members


def _is_wanted(context: Context) -> bool:
    finished = context.ending is not None and context.ending.outcome is Outcome.FINISHED
    return context.holdings.archiver is not None or not finished


def _secure(context: Context, contact: Contact, plan: Plan) -> bool:
    holdings, archiver, saved = context.holdings, context.holdings.archiver, plan.saved
    if saved is None or not _is_wanted(context) or not is_whole(saved, [each.part for each in plan.parts]):
        return True
    with suppress(OSError, CheckpointError):
        if archiver and (archiver.complete == saved or (not archiver.busy and archiver.folder.committed(saved))):
            archiver.complete = saved
            return True

    def fill(place: int, rank: int, offset: int, buffer: memoryview) -> None:
        check = within(STALLED + len(buffer) / 1e7)
        transfer.fill(contact.wire, plan.machines[place], check, saved.number, rank, offset, buffer)

    here = context.copies.get(saved.number, Held(saved, {})).parts
    try:
        parts: Parts = {
            range(*part): here.get(range(*part))
            or [Remote(partial(fill, sources[0], rank), saved.number) for rank in range(*part)]
            for part, sources, _ in plan.parts
        }
    except (OSError, CorruptStateError):
        return False
    if rescued := holdings.rescue(saved, parts, _never):
        logger.warning("this machine has saved the state of all. To go on, move it to a folder that all of them see")
    return rescued


def end_alone(context: Context) -> None:
    """Save all that this machine has, since it cannot tell which others are left."""
    holdings, archiver = context.holdings, context.holdings.archiver
    committed = [each for each in context.copies.values() if each.committed and each.parts]
    if not committed or not _is_wanted(context):
        return
    saved, parts, _ = max(committed, key=lambda each: each.saved.tick)
    if archiver is not None and holdings.write_last(archiver, saved, parts, _never):
        return
    if holdings.rescue(saved, parts, _never) and (ranks := sum(map(len, parts))) < saved.ranks:
        logger.error(
            "%s has %d of the %d ranks of the savepoint of step %d. To go on, copy these folders of all machines into "
            "one, and give that as --checkpoint",
            *(printable(str(holdings.job.rescue)), ranks, saved.ranks, saved.step),
        )
