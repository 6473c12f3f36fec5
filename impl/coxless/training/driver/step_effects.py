"""The effects of an update, and those that end a call."""

from __future__ import annotations

import logging
import os
import time

from coxless._internal.trees.digests import WHOLE, kind_of
from coxless.errors import (
    CollectiveError,
    NoProgressError,
)
from coxless.protocol.variables import variable
from coxless.training.driver.attempt import Attempt
from coxless.training.driver.context import FLUSH, Context
from coxless.training.driver.journal import Entry, scalars
from coxless.training.machine import state as machine
from coxless.training.machine.restore import Ending
from coxless.training.machine.state import Ballot, Event, Kind
from coxless.training.machine.steps import may_save
from coxless.training.state.several import drop_gradients, states_of

logger = logging.getLogger(__name__)

_NOT_FINITE = "the gradients are NaN or infinite. Lower the learning rate, or look for a bad sample"
_GO_BACK = (
    "A resume takes the script's new rate. If it fails at once, the checkpoint had diverged already: delete the newest "
    "ones, or give another folder to begin again"
)
_EMPTY = (
    "no rank has a gradient for its samples. If they do not fit into memory while ranks are missing, use "
    "micro_batches() or --min-ranks; to skip a batch on purpose, set step.weight = 0"
)


def begin(rank: Context) -> Event:
    """Take the snapshot, and begin an attempt."""
    state = rank.state
    if rank.machine.ballot is Ballot.UNUSED:
        rank.spend()
    drop_gradients(state.optimizer)
    if digest := due_digest(rank):  # now: the forward pass changes the buffers
        _check_weights(rank, kind_of(digest) & WHOLE)
    rank.copy_if_due()
    rank.snapshot.snapshot()  # last: to hash or save a tensor that has a copy-on-write clone would copy it
    rank.optimizer_states = states_of(state.optimizer)
    rank.seed()
    parcel, rank.parcel = rank.parcel, None
    rank.attempt = Attempt(rank, digest or None, rank.policy.on_error, parcel, own_buffers=not rank.policy.keeps_ranks)
    rank.since = time.monotonic()
    return machine.Began(frozenset(rank.attempt.roster))


def due_digest(rank: Context) -> int:
    """The digest that the attempt which begins now compares, or 0. Call it before the saver is asked."""
    state, saver, every = rank.state, rank.storage.saver, rank.policy.compare_every
    state.schedule = state.schedule.at(state.position)
    whole = saver is not None and (
        state.schedule.guards_checkpoint(every, saver.interval)
        or saver.takes_over(state.position, first=may_save(rank.machine))
    )
    return state.due_digest(every, whole=whole)


def reduce(rank: Context) -> Event:
    """End the attempt, and judge its gradients."""
    attempt, position = rank.attempt, rank.state.position
    assert attempt is not None
    if slow := rank.budget.took(position, rank.crew.iteration, time.monotonic() - rank.since - attempt.waited):
        rank.crew.publish(*slow)
    rank.since = time.monotonic()
    rank.snapshot.note_writes()
    update = attempt.finish()
    if rank.undone[0] == position and rank.undone[1]:
        _warn_of_lost_changes(rank)
    if update.total > 0:
        rank.own_steps.check_gradients()
    scaled = rank.state.scaler is not None and rank.state.scaler.scaler.is_enabled()
    if update.total > 0 and rank.policy.check_finite and not scaled and not rank.participants.averager.finite():
        rank.participants.group.confirm()
        if rank.budget.retries(position):
            raise CollectiveError("the gradients are NaN or infinite")
        rank.budget.void(position, _NOT_FINITE, _GO_BACK)
        rank.snapshot.buffers.roll_back()
        attempt.update = update._replace(total=0.0)
    elif update.empty and attempt.step._cut is not None:
        rank.participants.group.confirm()
        missing = rank.machine.expected - rank.machine.ranks
        if missing and rank.await_ranks(missing) != missing:  # their samples may be too much for those that are left
            raise CollectiveError("no rank has a gradient, and ranks that were missing have come back")
        rank.feed(machine.Waited(missing))
        rank.budget.void(position, _EMPTY)
    elif update.total > 0:
        rank.budget.void(position, None)
    if update.early and rank.policy.keeps_ranks:  # an early average is confirmed, and this front end repeats no attempt
        return machine.Reduced(early=False)
    return machine.Reduced(update.early, unanimous=rank.participants.group.may_be_stale)


def apply(rank: Context) -> Event:
    """Make the optimizer's step."""
    assert rank.attempt is not None and rank.attempt.update is not None
    state, update = rank.state, rank.attempt.update
    rank.seed_update()
    state.apply(update.total, update.metric, update.positions)
    state.reported = rank.attempt.reported
    return machine.Applied(state.position)


def applied(rank: Context) -> Event:
    """Tell the observers, publish the progress, and check that the state can be sent."""
    state, first, rank.trained = rank.state, not rank.trained, True
    rank.tell("applied", position=state.position)  # first, since it may change what is registered
    if rank.machine.first:
        rank.progress.reached(state.position, rank.policy.start_over_until)
    rank.publish_result()
    try:
        state.check()
    except TypeError as error:
        if first and rank.attempt is not None and not rank.attempt.step.position:
            raise  # nothing is lost yet
        logger.error("from position %d on the state cannot be sent, so no rank can join: %s", state.position, error)
    return machine.Done()


def roll_back(rank: Context) -> Event:
    """Drop the gradients, and restore the snapshot."""
    rank.state.optimizer.zero_grad()
    if rank.attempt is not None:
        rank.attempt.pending_buffers.hide()
    has_ended = rank.attempt is not None and rank.attempt.has_ended
    if changes := rank.snapshot.changes(lasting=has_ended):
        rank.undone = rank.state.position, changes
    # Such as an EMA that was not swapped out again. After an error a merged adapter counts too, or it would be saved.
    needed = rank.snapshot if rank.machine.interrupted and not rank.policy.keeps_ranks else rank.snapshot.weights
    if not has_ended and not needed.can_roll_back():
        logger.error(
            "position %d: the loop body was left while it had changed large tensors that have no copy yet, so this "
            "rank's state is lost. Put them back in a `finally` block",
            rank.state.position,
        )
        rank.feed(machine.Loading())
    rank.snapshot.roll_back()
    return machine.Done()


def _warn_of_lost_changes(rank: Context) -> None:
    (position, undone), rank.undone = rank.undone, (-1, set())
    for lost in sorted(undone - rank.snapshot.changes(lasting=True)):
        logger.warning(
            "position %d: a failed attempt had changed %s. That was put back, and the next attempt did not change it "
            "again. Set it by the position, not by a variable",
            *(position, lost),
        )


def work(rank: Context) -> Event:
    """Do what the call is for; at the end of a loop, save the checkpoint."""
    now = rank.machine
    rank.result = None
    if now.kind is Kind.LOOP:
        _check_weights(rank)
        if may_save(now):
            rank.storage.save(rank.checkpoint)
    elif now.kind is Kind.CLOSE:
        # For a rank that dies after it has left the crew. Each launcher has a folder of its own.
        final = rank.journal.final
        if now.first or variable("LOCAL_RANK", os.environ) == "0":
            if final is not None and final.copied:
                rank.storage.rescue(lambda: rank.journal.at_last_call() or {}, final=True)
            rank.storage.recheck_unsaved()
        loops = [entry for entry in rank.journal.entries if entry.kind == Kind.LOOP]
        total = loops[-1].total if loops else 0
        if loops and now.first:
            rank.save_if_missing(loops[-1].position)
        rank.progress.ended(Ending(now.position, total, now.owner, now.roster | now.ranks), now.number)
    else:
        rank.result = rank.work()
    return machine.Done()


def complete(rank: Context) -> Event:
    """Write the call into the journal, and keep the state that it has ended with."""
    now = rank.machine
    assert now.kind is not None
    if now.kind is Kind.LOOP and not rank.broke:  # else both are of the `break`
        rank.result = scalars(rank.state.values.state_dict())
    entry = Entry(int(now.kind), now.total, now.position, now.stopped, rank.result, rank.state.reported)
    rank.journal.entries[now.call :] = [entry]
    if not rank.broke:
        rank.keep_final()
    rank.seed("after", now.call + 1)
    if now.stopped:  # others may still need the group for a collective that is complete here
        rank.participants.drop_averager()
    else:
        rank.participants.part(rank.crew.iteration, flush=FLUSH)
    if now.kind is Kind.LOOP:
        rank.state.optimizer.zero_grad()
        if not now.stopped:
            rank.progress.finished(Ending(now.position, now.total, now.owner, now.roster))
    return machine.Done()


def _check_weights(rank: Context, slices: int = WHOLE) -> None:
    if name := rank.state.first_nan(slices):
        told = f"position {rank.state.position}: parameter {name!r} has values that are NaN, on all ranks"
        if rank.policy.check_finite:
            raise NoProgressError(
                f"{told}. Go on from the last finite checkpoint, with a lower learning rate. {_GO_BACK}"
            )
        logger.error("%s. The last finite checkpoint is kept", told)
