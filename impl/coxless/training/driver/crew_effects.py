"""The training state machine's actions that involve the whole crew: vote, rendezvous, wait and state transfer."""

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from coxless.errors import CrewEndedError
from coxless.runtime.iteration import Iteration
from coxless.training.driver import recovery
from coxless.training.driver.context import Context
from coxless.training.group.crew_interface import IterationLike
from coxless.training.health.monitor import Standing
from coxless.training.machine import rendezvous
from coxless.training.machine import state as machine
from coxless.training.machine.state import Ballot, Event, Freshness, Kind
from coxless.training.machine.steps import may_checkpoint, may_save, vote_takes_effect
from coxless.training.state.delta.replica import prepared

logger = logging.getLogger(__name__)


def vote(context: Context) -> Event:
    """Vote on whether this iteration has succeeded, wait until the ranks agree on the next, and return `Decided`.

    The first vote joins the crew. If the job has ended without this rank, return `Behind` if a final checkpoint lets it
    finish its script alone. Otherwise raise CrewEndedError, or an error of `recovery.too_late`.
    """
    now, before = context.machine, context.iteration
    iteration = context.crew.iteration
    if iteration is None and not now.holds:
        context.prepared = prepared(context.state, context.size_hints)
        if context.crew.world.world_size > 1:
            context.participants.reserve_buckets()
    if iteration is None or iteration.number == now.number:  # else an interrupted call has advanced already
        try:
            iteration = _advance(context)
        except CrewEndedError:
            if now.holds or now.kind is Kind.CLOSE:
                raise
            return recovery.too_late(context)
    context.health = context.replica.monitor()
    ranks = [member.rank for member in iteration.participants]
    stayed = () if before is None else {*before.participants} & {*iteration.participants}
    decided = machine.Decided(
        iteration.number,
        frozenset(ranks),
        frozenset(member.rank for member in stayed),
        frozenset(each for each, holds in zip(ranks, iteration.holders, strict=True) if holds),
        committed=iteration.committed,
        rejoined=iteration.rejoined,
        same_epoch=before is not None and before.epoch == iteration.epoch,
    )
    if iteration.rejoined:
        context.budget.forget()
    if not vote_takes_effect(now, decided):
        context.budget.failed()
    context.tell("decided", committed=vote_takes_effect(now, decided) and now.ballot is Ballot.UPDATE, ready=now.ready)
    context.iteration = iteration
    return decided


def _advance(context: Context) -> IterationLike:
    now, saver = context.machine, context.storage.saver
    if now.holds and now.first:
        context.size_hints.publish(context.state)
    # A vote cannot be withdrawn, so finish it despite SIGTERM: the checkpoint would lack the update of the others.
    with context.termination.waiting(patient=now.ballot is Ballot.UPDATE and saver is not None and may_checkpoint(now)):
        if now.ballot is Ballot.UPDATE and saver is not None:
            assert context.update is not None
            if saver.takes_over(now.position, first=may_save(now)):  # the writer has died while this step was suspended
                context.copy_if_due()
            saver.keep_up(context.state.position + context.update.positions)
        if now.stopped and now.gap:
            context.crew.expect_no_update()
        yes = now.ready
        advance: Callable[[], Iteration] = partial(context.crew.advance, yes, holds=yes or now.holds)
        return context.replica.advance(partial(_cast_vote, context), advance, has_failed=not yes)


def _cast_vote(context: Context, advance: Callable[[], Iteration]) -> Iteration:
    now, health = context.machine, context.health
    if health is not None and context.iteration is not None:
        health.before_vote(Standing(now.position, _stake(now), context.budget.attempt))
    if not now.ready:
        _back_off(context)
    if health is None or now.kind is Kind.CLOSE:  # the code after the script's last call has no time limit
        return advance()
    return health.advance(advance, in_loop=now.kind is Kind.LOOP and not now.gap)


def _stake(now: machine.State) -> int:
    """Return a score of what the job would lose with this rank. If there is a choice, a lower score is evicted first.

    It is the global step of this rank's training state (0 for an initial or unusable one), plus 1 if the script is at
    its end and this rank writes the logs and files.
    """
    brings = now.position if now.freshness in (Freshness.STALE, Freshness.CURRENT) else 0
    return brings + (now.kind is Kind.CLOSE and now.owner == now.rank)


def _back_off(context: Context) -> None:
    if seconds := context.budget.pause(context.crew.timing.heartbeat_interval.total_seconds()):
        time.sleep(seconds)
        context.crew.waited(seconds)


def meet(context: Context) -> Event:
    """Rendezvous: create a new process group, all-gather each rank's `Status` in it, and return those in event `Met`.

    A `Status` says where the rank's script is, and how up to date its training state is.
    """
    now = context.machine
    context.count_attempt()
    if now.kind is not Kind.CLOSE:
        context.storage.join(begins=False)
    compares = now.holds and now.kind is not Kind.CLOSE
    if context.health is not None:
        context.health.meets(_stake(now))
    status = rendezvous.status(now)
    with context.replica.together(f"a rendezvous with the status {[*map(int, status)]}"):
        rows = context.participants.rendezvous(context.crew.iteration, status, compares=compares)
    context.participants.group.progressed = context.keep_alive
    if context.health is not None:
        context.health.connected()
    source = rendezvous.plan(rows).source
    if alone := [row.rank for row in rows if row.stopped and row.call > source.call]:
        context.warn_once(
            "ranks %s have left the loop at position %d, and the others train on. To stop the job, break on all ranks "
            "in the same step: decide it by a sum over the ranks, not by one rank's clock or loss",
            *(alone, source.position),
        )
    return machine.Met(rows)


def wait(context: Context) -> Event:
    """Wait for the absent ranks to be restarted, and return a `Waited` event with those that have not come back.

    This iteration does not count as a failed attempt.
    """
    context.budget.excuse()
    context.crew.expect_no_update()
    return machine.Waited(context.await_ranks(rendezvous.awaited(context.machine)))


def sync(context: Context) -> Event:
    """Send the training state to the ranks that lack it, from the rank that the rendezvous has chosen. Return `Done`.

    If that rank's loop body is blocked in a failed collective, also send the results of its earlier collectives, which
    the other ranks replay. At the end of the script nothing is sent.
    """
    now, plan = context.machine, context.plan

    def enter_call() -> None:
        del context.journal.entries[plan.source.call :]  # this rank may have left a loop that the others have not
        if now.kind not in (Kind.SUM, Kind.CLOSE):
            context.journal.final = None
        if now.kind is Kind.LOOP:
            context.journal.drop_weights()

    def load(state: dict[str, Any]) -> None:
        enter_call()
        context.load(state)

    context.parcel = None
    if now.call == plan.source.call:  # else this rank goes back to that call only once it has the source's state
        enter_call()
    if now.kind is Kind.CLOSE:
        return machine.Done()
    _tell_of_losses(context)
    with context.replica.together("a state transfer"):
        context.participants.sync(context.crew.iteration, plan, context.state_dict, load, context.base)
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
    enter_call()
    return machine.Done()


def _tell_of_losses(context: Context) -> None:
    """Warn if steps were lost, if some ranks end their loop early, or if a joining rank takes over the logging.

    The last matters because that rank's script has just started, so variables such as a best score have lost their
    values. That warning is left out if the script uses `DataParallel.keep`.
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
    anew = not now.holds and not context.state.values.state_dict()
    if source.position and now.first and anew:
        context.warn_once(
            "this rank is the first participant from position %d on, and the variables of its script have begun "
            "anew. Give those that last, such as the best score or a patience, to keep()",
            source.position,
        )
