"""Decides when a `break` or a broken rule of the loop ends the job with an error, and for which processes."""

from collections.abc import Sequence
from typing import NamedTuple

from coxless.training.machine.rendezvous import LAST_TO_COME, plan
from coxless.training.machine.state import Freshness, Kind, State, Status


class Place(NamedTuple):
    """Where a `break` has left a loop, by the fields of `State`."""

    call: int
    position: int
    reach: int


def _seniors(rows: Sequence[Status]) -> list[Status]:
    """Return the longest-serving holders, whose scripts decide where a loop ends. An overruled rank's does not."""
    holders = [row for row in rows if row.freshness == Freshness.CURRENT and row.since != LAST_TO_COME]
    since = min((row.since for row in holders), default=0)
    return [row for row in holders if row.since == since]


def may_have_passed(rows: Sequence[Status]) -> bool:
    """Return whether `is_passed` can be true for any `break`: a senior has run a body of the loop that it is in."""
    return any(row.kind == Kind.LOOP and not row.gap for row in _seniors(rows))


def is_passed(place: Place, rows: Sequence[Status]) -> bool:
    """Return whether a longest-serving holder has run past a `break`, which then does not end the loop for all.

    A rank that joined later may pass it, since it lacks the variables behind the condition. It follows the others.
    """
    return any(row.call == place.call and (row.position, row.reach) > place[1:] for row in _seniors(rows))


def ends_the_loop(place: Place, rows: Sequence[Status]) -> bool:
    """Return whether the ranks with the statuses `rows` go on after the loop that a `break` has left at `place`."""
    return plan(rows).source.call > place.call


def has_left(rank: int, place: Place, rows: Sequence[Status]) -> bool:
    """Return whether `rank` has come to the `break` at `place`, or to another in that loop, and has not died since."""
    return any(row.rank == rank and row.freshness == Freshness.CURRENT and row.call > place.call for row in rows)


def may_commit(state: State, known: Place | None) -> bool:
    """Return whether this rank may vote for the update whose loop body it has run.

    It may not if it is overruled, since that was the body of another loop. Nor if it has run past `known`, the `break`
    of a rank that may be gone by now: the rendezvous after its no shows that to all.
    """
    has_passed = known is not None and known[:2] == (state.call, state.position) and state.reach > known.reach
    return not (state.overruled or has_passed)


def has_lost_changes(state: State, rows: Sequence[Status]) -> bool:
    """Return whether this rank has given up what it did after its `break`, and no rank is left to do that again.

    A restarted rank would, so this is False while one takes part or is waited for.
    """
    return state.overruled and all(row.since == LAST_TO_COME and not row.waits for row in rows)


def binds(refused: int, *, now: int, joined: int, over: int, is_of_the_job: bool) -> bool:
    """Return whether a refusal that the store records ends this process.

    The record outlives its job, and must not end the next launch, whose script may have been mended.

    Args:
        refused: The iteration in which a rank has refused the loop.
        now: The present iteration. Only a later one counts, so that all ranks end at the same decision.
        joined: This process's first iteration.
        over: The iteration of the last refusal after which the job was launched again.
        is_of_the_job: Whether this process replaces one of a running job, or has joined ranks that hold the state.
    """
    return refused < now and (refused >= joined or (refused > over and is_of_the_job))
