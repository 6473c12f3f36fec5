"""The training state machine's action that brings the training state to the ranks that lack it.

A failed transfer ends the receiving rank, never one that has the state. A sender that cannot send reports that and
continues, and so does every rank except the one that could not load the state.
"""

import logging
import time

from coxless._internal.state.placement import ON_DEVICE
from coxless.errors import CorruptStateError, StateTransferError
from coxless.training.driver.context import Context
from coxless.training.machine import state as machine
from coxless.training.machine.state import Event, Freshness, Kind
from coxless.training.restart.set_up import SET_UP
from coxless.training.state.delta.loaded import Received

logger = logging.getLogger(__name__)


def sync(context: Context) -> Event:
    """Send the training state to the ranks that lack it, from the rank that the rendezvous has chosen. Return `Done`.

    If that rank's loop body is blocked in a failed collective, also send the results of its earlier collectives, which
    the other ranks replay. At the end of the script nothing is sent.
    """
    now, plan = context.machine, context.plan
    context.parcel = None
    if now.call == plan.source.call:  # else this rank goes back to that call only once it has the source's state
        _enter_call(context)
    if now.kind is Kind.CLOSE:
        return machine.Done()
    _tell_of_losses(context)
    with context.replica.together("a state transfer"):
        _hand_over(context)
    if plan.source.suspended:
        source = context.participants.index_of(plan.source.rank)
        others = [index for index in range(len(context.participants.rows)) if index != source]
        own = context.attempt.parcel() if context.attempt is not None and now.rank == plan.source.rank else None
        with context.replica.together("the transfer of a suspended step"):
            parcel = context.participants.send(lambda: own, [source], others) or own
        context.parcel, context.since = parcel, time.monotonic()
        if now.need is not None and context.attempt is not None and context.parcel is not None:
            context.attempt.resume(context.parcel)
            context.parcel = None
    _enter_call(context)
    return machine.Done()


def _enter_call(context: Context) -> None:
    """Drop what the journal has beyond the source's present call: this rank may have left a loop that it has not."""
    del context.journal.entries[context.plan.source.call :]
    if context.machine.kind not in (Kind.SUM, Kind.CLOSE):
        context.journal.final = None
    if context.machine.kind is Kind.LOOP:
        context.journal.drop_weights()


def _hand_over(context: Context) -> None:
    """Compare the ranks' models, and return once those that lack the state have received, loaded and verified it."""
    participants, plan, started = context.participants, context.plan, time.monotonic()
    if not (lacking := participants.lacking(context.crew.iteration, plan)):
        return
    stale = (row for row in participants.rows if row.freshness == Freshness.STALE)
    if ahead := [row for row in stale if row.position > plan.source.position]:
        logger.warning(
            "rank %d brings a state of position %d, and the others go on from position %d: what it brings is "
            "dropped. To go on from there, start all ranks again with its checkpoint",
            *(ahead[0].rank, ahead[0].position, plan.source.position),
        )
    me, source = participants.group.index, participants.index_of(plan.source.rank)
    helpers = [] if plan.overwrite else [index for index in participants.holders if index != source]
    receivers = [index for index in lacking if index != source]
    base = context.base() if me in receivers else None
    with_set_up, senders = context.storage.set_up.added_to, [source, *helpers]
    came = participants.send(lambda: with_set_up(context.state_dict()), senders, receivers, base, replaces=True)
    participants.confirm_load(source, _load(context, came, source) if me in receivers else None)
    del came, base  # the observers may need their memory
    if me in lacking:
        context.tell("received", seconds=time.monotonic() - started, source=source, position=context.state.position)
    context.tell("shared", seconds=time.monotonic() - started)


def _load(context: Context, came: object, source: int) -> Exception | None:
    """Load the state dict that `came` from group index `source`, and check that this rank then has exactly that state.

    Return the error, or None on success.
    """
    if not isinstance(came, dict):
        return CorruptStateError("what came is not the state of a training")
    try:
        parts = _comparable(came, context.state.uncompared)
        sent = {part: Received(value) for part, value in parts.items() if part not in (ON_DEVICE, SET_UP)}
        _enter_call(context)
        context.load(came)
        if not context.participants.is_built_like(source):
            return StateTransferError("frozen parameters, parameter groups or buffers are not as on that rank")
        own = _comparable(context.state.state_dict(), context.state.uncompared)
        other = [part for part in sent if not sent[part].equals(own.get(part))]
    except Exception as error:  # noqa: BLE001  (raised by `confirm_load`, once the other ranks know)
        return error
    told = f"what was loaded is not what was sent, in {', '.join(other)}: does its load_state_dict change it?"
    return StateTransferError(told) if other else None


def _comparable(state: dict[str, object], uncompared: set[str]) -> dict[str, object]:
    """Return a state dict without the registered objects that may differ between the ranks."""
    registered = state.get("registered")
    if not (uncompared and isinstance(registered, dict)):
        return state
    return state | {"registered": {name: each for name, each in registered.items() if name not in uncompared}}


def _tell_of_losses(context: Context) -> None:
    """Warn if steps were lost, if some ranks end their loop early, or if a joining rank takes over the logging.

    The last matters because that rank's script has just started, so variables such as a best score have lost their
    values. That warning is left out if the script uses `DataParallel.keep` or `register`.
    """
    now, source = context.machine, context.plan.source
    if source.freshness != Freshness.CURRENT and (reached := context.progress.furthest()):
        logger.warning(
            "nobody holds the state any more, which had come to position %d or further; going on from position %d, "
            "which rank %d brings",
            *(max(reached, source.position), source.position, source.rank),
        )
    if now.kind is Kind.LOOP and context.plan.uneven:
        ended = [row.rank for row in context.participants.rows if source.position >= row.total]
        context.warn_once("ranks %s made all updates that were asked for, and leave", ended)
    anew = not now.holds and not context.settings.are_held
    if source.position and now.first and context.replica.index == 0 and anew:
        context.warn_once(
            "this rank is the first participant from position %d on, and the variables of its script have begun "
            "anew. Give those that last, such as the best score or a patience, to keep()",
            source.position,
        )
