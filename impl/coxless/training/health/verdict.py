"""What a rank does after a failed attempt, before it votes: pure functions."""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from coxless.protocol.notes import HealthReport
from coxless.runtime.peers.culprits import culprits, cut_links

SUSPICIOUS = 3
"""From this failed attempt on, a rank without the state steps aside even if nothing tells who is at fault."""
_FIRST_BACKOFF = 0.1


class Reaction(Enum):
    """What this rank does."""

    VOTE = "vote, and try again"
    HOLD = "wait for a link that may come back"
    CUT_OFF = "step aside: it cannot reach ranks that reach each other"
    FAILING = "step aside: the attempts fail because of it"


class FailedAttempt(NamedTuple):
    """One rank's view of it."""

    rank: int
    ranks: frozenset[int]
    holders: frozenset[int]
    min_ranks: int
    number: int
    """Of the failed attempts in a row with these participants, from 1 on."""
    seconds: float
    """Since the first of them failed."""
    last: bool
    """The next attempt would end the training."""
    in_body: bool
    """This rank's loop body has raised an error."""


def backoff(failed: int, longest: float) -> float:
    """The pause (s) after so many failed attempts in a row. A crash costs one attempt, and no pause."""
    return 0.0 if failed < 2 else min(longest, _FIRST_BACKOFF * 2.0 ** min(failed - 2, 30))


def patience_with_links(heartbeat_timeout: float) -> float:
    """For how long (s) a link may be cut before a rank gives way."""
    return heartbeat_timeout / 6


def probe_interval(waited: float, participants: int, heartbeat_timeout: float) -> float:
    """The time (s) until a rank that has waited so long in a collective probes its links, which were all up.

    Everybody probes everybody, so it grows with a crew of more than 64.
    """
    return min(max(heartbeat_timeout / 15, waited / 2), heartbeat_timeout / 3) * max(1.0, participants / 64)


def verdict(attempt: FailedAttempt, reports: Mapping[int, HealthReport], heartbeat_timeout: float) -> Reaction:
    """What this rank does, given the reports of the participants, its own among them."""
    rank, ranks, holders = attempt[:3]
    guilty = culprits(ranks, holders, reports)
    may_go = rank in guilty and len(ranks - guilty) >= attempt.min_ranks
    dispensable = bool(holders) and rank not in holders
    mine, cut = reports[rank], cut_links(ranks, reports)
    if any(cut.values()):
        longest = max(reports[each].cut_for for each in reports if cut.get(each))
        if may_go and (attempt.last or longest >= patience_with_links(heartbeat_timeout)):
            return Reaction.CUT_OFF
        # Where nobody can go, attempts come at a pace that a link has time to return in.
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
