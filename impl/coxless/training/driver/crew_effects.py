"""The effects that involve the whole crew: vote, rendezvous, wait and sync."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from coxless.errors import (
    CrewEndedError,
)
from coxless.runtime.iteration import Iteration
from coxless.training.driver import recovery
from coxless.training.driver.context import Context
from coxless.training.group.crew_interface import IterationLike
from coxless.training.health.monitor import Standing
from coxless.training.machine import rendezvous
from coxless.training.machine import state as machine
from coxless.training.machine.state import Ballot, Event, Kind, Replica
from coxless.training.machine.steps import counts, may_checkpoint, may_save
from coxless.training.state.delta.replica import prepared

logger = logging.getLogger(__name__)

LONGEST_BACKOFF = 5.0
"""Seconds, for a crew that does not tell its heartbeat interval."""


def vote(rank: Context) -> Event:
    """Advance the crew."""
    now, before = rank.machine, rank.iteration
    iteration = rank.crew.iteration
    if iteration is None and not now.holds:
        rank.prepared = prepared(rank.state, rank.size_hints)
        if getattr(getattr(rank.crew, "world", None), "world_size", 1) > 1:
            rank.participants.reserve_buckets()
    if iteration is None or iteration.number == now.number:  # else an interrupted call has the decision already
        try:
            iteration = _advance(rank)
        except CrewEndedError:
            if now.holds or now.kind is Kind.CLOSE:
                raise
            return recovery.too_late(rank)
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
        rank.budget.forget()
    if not counts(now, decided):
        rank.budget.failed()
        if now.dirty and now.need is None and rank.policy.keeps_ranks:
            rank.snapshot.secure()
    rank.tell("decided", committed=counts(now, decided) and now.ballot is Ballot.UPDATE, ready=now.ready)
    rank.iteration = iteration
    return decided


def _advance(rank: Context) -> IterationLike:
    now, saver = rank.machine, rank.storage.saver
    if now.holds and now.first:
        rank.size_hints.publish(rank.state)
    # A vote that was cast stands, so the others may make an update that the checkpoint of this rank would lack.
    with rank.termination.waiting(patient=now.ballot is Ballot.UPDATE and saver is not None and may_checkpoint(now)):
        if now.ballot is Ballot.UPDATE and saver is not None:
            assert rank.update is not None
            if saver.takes_over(now.position, first=may_save(now)):  # the writer has died while this step was suspended
                rank.copy_if_due()
            saver.keep_up(rank.state.position + rank.update.positions)
        if now.stopped and now.gap and hasattr(rank.crew, "expect_no_update"):
            rank.crew.expect_no_update()
        yes = now.ready
        advance: Callable[[], Iteration] = partial(rank.crew.advance, yes, holds=yes or now.holds)
        health, budget = rank.health, rank.budget
        if health is not None and rank.iteration is not None:
            health.before_vote(Standing(now.position, _stake(now), budget.attempt))
        if not yes:
            _back_off(rank)
        if health is None or now.kind is Kind.CLOSE:  # what a script does after its last call has no limit
            return advance()
        return health.advance(advance, in_loop=now.kind is Kind.LOOP and not now.gap)


def _stake(now: machine.State) -> int:
    brings = now.position if now.replica in (Replica.STALE, Replica.CURRENT) else 0
    return brings + (now.kind is Kind.CLOSE and now.owner == now.rank)


def _back_off(rank: Context) -> None:
    timing = getattr(rank.crew, "timing", None)
    longest = LONGEST_BACKOFF if timing is None else timing.heartbeat_interval.total_seconds()
    if seconds := rank.budget.pause(longest):
        time.sleep(seconds)
        rank.crew.waited(seconds)


def meet(rank: Context) -> Event:
    """Make a new process group, and exchange the status."""
    now = rank.machine
    rank.spend()
    if now.kind is not Kind.CLOSE:
        rank.storage.join(begins=False)
    compares = now.holds and now.kind is not Kind.CLOSE
    if rank.health is not None:
        rank.health.meets(_stake(now))
    rows = rank.participants.rendezvous(rank.crew.iteration, rendezvous.status(now), compares=compares)
    rank.participants.group.progressed = rank.keep_alive
    if rank.health is not None:
        rank.health.connected()
    source = rendezvous.plan(rows).source
    if alone := [row.rank for row in rows if row.stopped and row.call > source.call]:
        rank.warn_once(
            "ranks %s have left the loop at position %d, and the others train on. To stop the job, break on all ranks "
            "in the same step: decide it by a sum over the ranks, not by one rank's clock or loss",
            *(alone, source.position),
        )
    return machine.Met(rows)


def wait(rank: Context) -> Event:
    """Wait for the ranks that this one misses."""
    rank.budget.excuse()
    if hasattr(rank.crew, "expect_no_update"):
        rank.crew.expect_no_update()
    return machine.Waited(rank.await_ranks(rendezvous.awaited(rank.machine)))


def sync(rank: Context) -> Event:
    """Bring all to the source's state, and into the attempt that it has suspended."""
    now, plan = rank.machine, rank.plan

    def enter_call() -> None:
        del rank.journal.entries[plan.source.call :]  # it has left a loop that the others have not
        if now.kind not in (Kind.SUM, Kind.CLOSE):
            rank.journal.final = None
        if now.kind is Kind.LOOP:
            rank.journal.drop_weights()

    def load(state: dict[str, Any]) -> None:
        enter_call()
        rank.load(state)

    rank.parcel = None
    if now.call == plan.source.call:  # else it goes back only with the source's state
        enter_call()
    if now.kind is Kind.CLOSE:
        return machine.Done()
    _tell_of_losses(rank)
    rank.participants.sync(rank.crew.iteration, plan, rank.state_dict, load, rank.base)
    if plan.source.suspended:
        source = rank.participants.index_of(plan.source.rank)
        others = [index for index in range(len(rank.participants.rows)) if index != source]
        own = rank.attempt.parcel() if rank.attempt is not None and now.rank == plan.source.rank else None
        rank.parcel = rank.participants.send(lambda: own, [source], others) or own
        rank.since = time.monotonic()
        if now.need is not None and rank.attempt is not None and rank.parcel is not None:
            rank.attempt.resume(rank.parcel)
            rank.parcel = None
    enter_call()
    return machine.Done()


def _tell_of_losses(rank: Context) -> None:
    now, source = rank.machine, rank.plan.source
    if source.replica != Replica.CURRENT and (reached := rank.progress.furthest()):
        logger.warning(
            "nobody holds the state any more, which had come to position %d or further; going on from position %d, "
            "which rank %d brings",
            *(max(reached, source.position), source.position, source.rank),
        )
    if now.kind is Kind.LOOP and rank.plan.uneven:
        ended = [row.rank for row in rank.participants.rows if source.position >= row.total]
        rank.warn_once("ranks %s made all updates that were asked for, and leave", ended)
    anew = not now.holds and not rank.state.values.state_dict()
    if source.position and now.first and anew:
        rank.warn_once(
            "this rank is the first participant from position %d on, and the variables of its script have begun "
            "anew. Give those that last, such as the best score or a patience, to keep()",
            source.position,
        )
