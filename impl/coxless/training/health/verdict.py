"""What a rank does after a failed attempt, before it votes: pure functions."""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from coxless.protocol.notes import HealthReport
from coxless.runtime.peers.culprits import culprits, cut_links

SUSPICIOUS = 3
"""After this many failed attempts, a rank without the training state leaves the crew even if the culprit is unknown."""
_FIRST_BACKOFF = 0.1


class Reaction(Enum):
    """What a rank does after a failed attempt. To *step aside* is to evict itself."""

    VOTE = "vote, and try again"
    HOLD = "wait for a link that may come back"
    CUT_OFF = "step aside: it cannot reach ranks that reach each other"
    FAILING = "step aside: the attempts fail because of it"


class FailedAttempt(NamedTuple):
    """One rank's view of a failed attempt at an update: the input of `verdict`."""

    rank: int
    ranks: frozenset[int]
    holders: frozenset[int]
    """The ranks that have the current training state."""
    min_ranks: int
    number: int
    """Its number among the failed attempts in a row with these ranks, counted from 1."""
    seconds: float
    """The seconds since the first of those attempts failed."""
    last: bool
    """Whether this was the last attempt that `max_attempts` allows."""
    in_body: bool
    """Whether this rank's loop body has raised the error."""


def backoff(failed: int, longest: float) -> float:
    """Return the seconds to pause, at most `longest`, after `failed` attempts at a step have failed in a row.

    After the first failure, as in a crash, there is no pause. Then it doubles from 0.1 s.
    """
    return 0.0 if failed < 2 else min(longest, _FIRST_BACKOFF * 2.0 ** min(failed - 2, 30))


def patience_with_links(heartbeat_timeout: float) -> float:
    """Return for how many seconds a link may be down before one of its ranks is evicted."""
    return heartbeat_timeout / 6


def probe_interval(waited: float, participants: int, heartbeat_timeout: float) -> float:
    """Return the seconds until the next network probe of healthy links, after `waited` seconds in a collective.

    It is half of `waited`, but 1/15 to 1/3 of `heartbeat_timeout` (in seconds). Since each rank probes all others, it
    is scaled up in proportion if there are more than 64 participants.
    """
    return min(max(heartbeat_timeout / 15, waited / 2), heartbeat_timeout / 3) * max(1.0, participants / 64)


def verdict(attempt: FailedAttempt, reports: Mapping[int, HealthReport], heartbeat_timeout: float) -> Reaction:
    """Return whether this rank retries a failed step, waits for a network link, or evicts itself.

    `reports` has the participants' health reports by rank, this rank's included. `heartbeat_timeout` is in seconds.
    """
    rank, ranks, holders = attempt[:3]
    guilty = culprits(ranks, holders, reports)
    may_go = rank in guilty and len(ranks - guilty) >= attempt.min_ranks
    dispensable = bool(holders) and rank not in holders
    mine, cut = reports[rank], cut_links(ranks, reports)
    if any(cut.values()):
        longest = max(reports[each].cut_for for each in reports if cut.get(each))
        if may_go and (attempt.last or longest >= patience_with_links(heartbeat_timeout)):
            return Reaction.CUT_OFF
        # If no rank may leave, slow the attempts down, so that the link has time to return.
        needed = heartbeat_timeout * attempt.number if len(ranks - guilty) < attempt.min_ranks else 0.0
        patient = mine.cut_for < max(needed, patience_with_links(heartbeat_timeout))
        return Reaction.HOLD if mine.unreachable and patient else Reaction.VOTE
    lasting = attempt.number > 1 and attempt.seconds >= heartbeat_timeout / 2
    if may_go and (attempt.last or (not attempt.in_body and (lasting or (dispensable and attempt.number > 1)))):
        return Reaction.FAILING
    unexplained = not guilty and holders <= reports.keys() and len(holders) >= attempt.min_ranks
    if dispensable and unexplained and (attempt.last or lasting or attempt.number >= SUSPICIOUS):
        return Reaction.FAILING
    return Reaction.VOTE
