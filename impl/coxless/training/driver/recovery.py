"""The state machine's actions that recover a rank without the training state, or raise an error that says why not."""

import copy
import logging
from contextlib import suppress
from typing import Any, NoReturn

from coxless._internal.state.originals import IN_PLACE
from coxless.errors import (
    CollectiveError,
    CrewEndedError,
    LoopRuleError,
    StateLostError,
    StateMismatchError,
    TrainingFinishedError,
    UnfinishedJobError,
)
from coxless.events import happened
from coxless.training.driver.attempt import incomplete_sum
from coxless.training.driver.context import CALLS, Context
from coxless.training.driver.journal import FinalState, as_in_the_script, scalars
from coxless.training.driver.outcome import refuse_after_the_end
from coxless.training.machine import state as machine
from coxless.training.machine.restore import Ending, applicable_ending, beyond, calls_ahead
from coxless.training.machine.state import Event, Failure, Freshness, Kind, Phase
from coxless.training.machine.steps import heir
from coxless.training.restart.checkpoint_file import CHANGED
from coxless.training.state.buffers import put_buffers

logger = logging.getLogger(__name__)


def restore(context: Context) -> Event:
    """When no rank has the training state, load the newest checkpoint, and read from the store how far the job came.

    Return `Restored`, with the lowest global step from which the job may resume. Return `Behind` instead if the
    checkpoint records completed trainer calls, such as loops, that this script has to skip first. If the job ended
    while this rank was evicted, this may raise TrainingFinishedError.
    """
    refuse_after_the_end(context)  # first, since a job that takes the folder clears its record
    context.storage.join(begins=True)
    if (published := context.progress.ending()) is None:
        context.progress.resumed(context.machine.number)
    ending = applicable_ending(published, context.machine)
    if (behind := _take_checkpoint(context, ending)) is not None:
        return behind
    if ending is not None:
        # A rank that returns after an eviction may have the final state, but must not repeat what the others have done
        # since. It exits before the rendezvous, where it would fail a rank that has to run the code after the loop.
        health = context.health  # in a sharded replica only the first rank has one
        was_evicted = context.replica.decide("a late return", lambda: health is not None and health.was_in_quarantine)
        if was_evicted and context.machine.kind is not Kind.CLOSE and not ending.is_owed_by(context.machine.rank):
            _late(context, ending)
        return machine.Restored(ending.floor)
    finished = context.progress.loop_ending(context.machine.total) is not None
    published_step, mark = context.progress.furthest(), context.policy.start_over_until
    if (remembered := context.replica.decide("the progress", context.memory.read)) > published_step:
        context.progress.reached(remembered, mark)  # the store has lost it, and a new machine has to learn it
    return machine.Restored(int(finished or max(published_step, remembered) > mark))


def _ending(context: Context) -> Ending | None:
    progress, now = context.progress, context.machine
    return applicable_ending(progress.ending(), now) or progress.loop_ending(now.total)


def _take_checkpoint(context: Context, ending: Ending | None) -> Event | None:
    now = context.machine
    found = context.storage.furthest(beyond(now, ending), begins=now.phase is Phase.RESTORE)
    if found is None or (ahead := calls_ahead(now, len(found.get("calls", ())))) < 0:
        return None
    position = found["position"]
    message = "this rank brings the checkpoint of position %d"
    happened("checkpoint_loaded", logger, logging.INFO, message, position, position=position)
    if not ahead:
        context.load(as_in_the_script(found), resumes=True)
        return None
    ended = ending is not None and ending.is_final_at(position, final="final" in found)
    owner, roster = ending[2:] if ending is not None and ended else (heir(now), now.ranks)
    context.journal.read(found | {"owner": owner, "roster": roster})
    return machine.Behind(detached=ended)


def too_late(context: Context) -> Event:
    """Handle a rank that starts after the job has ended. Call it inside the `except` block for CrewEndedError.

    Return `Behind` if a checkpoint has the state with which the job ended, so that the script can finish alone.
    Otherwise raise UnfinishedJobError or TrainingFinishedError, as `_late` does. Re-raise the CrewEndedError if the
    store does not answer, or has no record that the training has ended.
    """
    with suppress(CollectiveError):
        if ending := _ending(context):
            behind = _take_checkpoint(context, ending)
            return behind if isinstance(behind, machine.Behind) and behind.detached else _late(context, ending)
    raise


def _late(context: Context, ending: Ending) -> NoReturn:
    """Raise the exception that ends a rank that came after the job's end, which `ending` describes.

    That is UnfinishedJobError on rank 0 and on the ranks that took part in that end, whose script may still have had to
    write files after the loop. On any other rank it is TrainingFinishedError, which exits with 0.
    """
    told = f"the others have made all {ending.position} updates and are gone"
    if ending.is_owed_by(context.machine.rank):
        raise UnfinishedJobError(
            f"{told}, but rank {context.machine.rank} has not come through its code after the loop, and nobody has "
            "the trained state. Check the files that it should have written. Code inside of the crew's `with` "
            "block is run again, and so is all code with a checkpoint folder. To train anew, take another run id"
        )
    logger.warning("%s: this rank ends without a trained model", told)  # the error below exits silently
    raise TrainingFinishedError(told)


def catch_up(context: Context) -> Event:
    """Send the results of the job's completed trainer calls, such as loops, to ranks whose script is at an earlier one.

    All ranks call it. The sender adds the whole training state as it was when the last completed call ended, if it
    still has that; otherwise only its weights and `DataParallel.keep` values. Return `Behind` on a receiver, whose
    script then skips those calls, and `Done` on the other ranks.
    """
    context.budget.excuse()
    now, source = context.machine, context.plan.source
    participants, rows = context.participants, context.participants.rows

    has_final = all(context.replica.gather("a catch-up", context.journal.at_last_call() is not None))

    def parcel() -> dict[str, Any]:
        if not has_final or (state := context.journal.at_last_call()) is None:
            committed = context.state_dict()
            shown = {"model": committed["model"], "values": committed.get("values", {})}
            state = context.journal.added_to(shown | {IN_PLACE: committed.get(IN_PLACE, {})})
            state.pop(CHANGED, None)  # the state follows when the script has caught up
        if (kept := context.at_break.get(context.state.position)) is not None and kept.copied and now.stopped:
            state["at_break"] = kept.state_dict()  # the sender may die before the job ends, too
        state = context.storage.set_up.added_to(state)
        return state | {"owner": now.owner, "roster": sorted(now.roster), "closing": now.kind is Kind.CLOSE}

    with context.replica.together("the start of a catch-up"):
        is_final = participants.broadcast(lambda: has_final, source.rank)
    sources = [participants.index_of(source.rank)]
    if not (is_final or context.plan.overwrite):
        peers = (
            row for row in rows if row.freshness == Freshness.CURRENT and row.call == source.call and row != source
        )
        sources += [participants.index_of(row.rank) for row in peers]
    base = context.base() if now.call < source.call else None
    if base is not None and is_final:  # the script keeps using its own tensors until it reaches the last call
        base.writable = lambda path: False
    with context.replica.together("the transfer of the journal"):
        came = participants.send(parcel, sources, [at for at, row in enumerate(rows) if row.call < source.call], base)
    context.crew.expect_no_update()
    if now.call >= source.call:
        return machine.Done()
    if (at_break := came.pop("at_break", None)) is not None:
        context.at_break = {at_break["position"]: FinalState(at_break)}
    context.journal.read(came)
    return machine.Behind()


def skip(context: Context) -> Event:
    """Skip a trainer call, such as a loop, that the job has completed: put its recorded result into `context.result`.

    Also load the state that the script is to see after that call, or an approximation (`_show`), and return `Skipped`.
    Return `CaughtUp` if `context.journal`, the list of completed calls, lacks this one: the script has to make it.
    """
    now, journal = context.machine, context.journal
    assert now.kind is not None
    pending, index = journal.pending, journal.find(now.call, now.kind, now.total)
    if index is None:
        if now.kind is Kind.CLOSE and now.call < len(journal.entries):
            raise StateMismatchError(
                f"this script ends after {now.call} calls of steps(), evaluate() and once(), and the job has made "
                f"{len(journal.entries)}: let no variable decide about them unless it is given to keep(). For "
                "another script, take another checkpoint folder"
            )
        if "position" in pending:
            context.load(as_in_the_script(pending), resumes="format" in pending)  # only a checkpoint has "format"
        journal.pending = {}
        return machine.CaughtUp(len(journal.entries))
    entry, last = journal.entries[index], index == len(journal.entries) - 1
    exact = last and "final" in pending
    is_last_loop = now.kind is Kind.LOOP and all(each.kind != Kind.LOOP for each in journal.entries[index + 1 :])
    if exact:
        context.load(as_in_the_script(pending), resumes="format" in pending)
        journal.pending, journal.final = {}, FinalState(context.state.state_dict())
    elif last and pending.get("closing") and pending["owner"] == now.rank:
        raise UnfinishedJobError(
            "this rank has to run its code after the loop again, and the others have changed their models in "
            "theirs. Save the model with once(), or give a checkpoint folder"
        )
    else:
        _show(context, entry.result if now.kind is Kind.LOOP else {}, again=is_last_loop)
    if is_last_loop:
        journal.keep_weights(context.state.contents)
    context.state.position, context.result = entry.position, entry.result
    context.state.reported = entry.reported or {}
    context.seed("after", index + 1)
    owner = pending["owner"] if exact else None
    return machine.Skipped(index + 1, entry.position, entry.stopped, owner, frozenset(pending["roster"]))


def _show(context: Context, recorded: dict[str, Any], *, again: bool) -> None:
    """Load the model weights and `DataParallel.keep` values that the script sees after a skipped call, such as a loop.

    They approximate the state after that call, which is gone. `recorded` has the scalar `keep` values as they were
    then, if known. The non-scalar values and the weights come from the peer or checkpoint that has supplied the list of
    completed calls. The weights are loaded only at the first skipped call, and whenever `again` is true.
    """
    pending, values = context.journal.pending, context.state.values
    if again or not pending.get("shown"):
        model, buffers, pending["shown"] = context.state.model, context.state.contents.buffers(), True
        came = {name: each for name, each in pending["model"].items() if name in buffers}
        put_buffers(model, came)  # the buffers' shapes may have changed
        own = context.state.model_state()
        fitting = {name: each for name, each in pending["model"].items() if _shape(own.get(name)) == _shape(each)}
        context.state.load_model(fitting, strict=False)
    present = pending.get("values", {})
    others = {name: present[name] for name in present.keys() - scalars(present)}
    context.state.load_values(values.state_dict() | copy.deepcopy(others) | recorded, pending.get(IN_PLACE, {}))


def fail(context: Context) -> NoReturn:
    """Raise the exception that explains the training state machine's `failure` to the user."""
    now = context.machine
    if now.failure is Failure.REFUSED:
        raise LoopRuleError(context.refused_by_others)
    if now.failure is Failure.PART_MISSING:
        raise incomplete_sum(now.position, f"ranks {sorted(now.roster - now.ranks)}")
    if now.failure is Failure.FIRST_LOST:
        with suppress(CollectiveError):
            if (ending := context.progress.ending()) and ending.is_left_by_owner(now):
                raise CrewEndedError("the first participant has come through its script, and has left")
        raise UnfinishedJobError(
            f"rank {now.owner}, the first participant, has ended before its script did, and has not come back: "
            "what it does after the loop, such as saving the model, may be missing. With once() another rank "
            "takes that over. To wait longer, raise --rejoin-timeout"
        )
    if now.failure is Failure.OTHER_CALL and not now.holds and now.call > context.plan.source.call:
        raise StateLostError(
            f"this rank has no state, and its script is at a later call than that of rank {context.plan.source.rank}, "
            f"which goes on from position {context.plan.source.position}: start this rank again"
        )
    if now.failure is Failure.OTHER_CALL:
        assert now.kind is not None
        raise StateMismatchError(
            f"this rank has come to {CALLS[now.kind]}, and rank {context.plan.source.rank} to "
            f"{CALLS[Kind(context.plan.source.kind)]}: make these calls on all ranks, in the same order"
        )
    if ending := _ending(context):
        _late(context, ending)
    if context.plan.source.freshness == Freshness.TORN:
        raise StateLostError(
            "an update was interrupted half-way, or a failed step could not be rolled back (the log says which), and "
            "nobody holds the state: load_state_dict a checkpoint"
        )
    raise StateLostError(
        "every rank that held the state is gone. The training had come to position "
        f"{context.progress.furthest()} or further. Start the job with a checkpoint folder (coxless run "
        "--checkpoint), or give a checkpoint to load_state_dict, before steps, on one rank at least; or pass "
        "start_over=True to begin again from nothing"
    )


def _shape(value: object) -> object:
    return getattr(value, "shape", None)
