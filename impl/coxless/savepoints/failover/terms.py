"""A term, and the quorums that may choose the next one."""

from collections.abc import Collection
from typing import NamedTuple

from coxless._internal.processes import ProcessId

WITNESS = "the checkpoint folder"
"""Its name among the acceptors. A launcher's name is its token."""


class Peer(NamedTuple):
    """A launcher, and where it answers calls."""

    member: str
    """Its token."""
    host: str = ""
    address: str = ""
    port: int = 0
    secret: str = ""
    process: ProcessId = ProcessId()
    first_rank: int = 0
    ranks: int = 0
    """0 for a spare."""
    nonce: str = ""
    """That of its name in the crew."""


class Roster(NamedTuple):
    """A crew that asks for a term."""

    digest: str = ""
    """Of its members."""
    generation: str = ""
    iteration: int = 0
    least: int = 1
    """The number of ranks with which the job may train."""
    owner: str = ""
    """The name under which the job owns a checkpoint folder; "" if it has none, or has not taken it yet."""


class Term(NamedTuple):
    """Which launchers make up the job, and where their store is."""

    job: str
    """The token of the launcher that has started the job's first store."""
    endpoint: str
    """The address of that store."""
    store: str
    host: str
    """The voter that runs the store."""
    voters: tuple[Peer, ...]
    forced: int = 0
    """How many terms were chosen without a quorum: see `election.may_force`."""
    number: int = 0
    generation: int = 0
    """How often the store has moved."""
    roster: Roster = Roster()

    @property
    def position(self) -> tuple[int, int]:
        """Orders the terms of one job."""
        return self.forced, self.number

    @property
    def server(self) -> tuple[str, int]:
        """Identifies the store. Its address does not, since a replacement may have it."""
        return self.host, self.generation

    @property
    def members(self) -> tuple[str, ...]:
        """The tokens of the voters."""
        return tuple(each.member for each in self.voters)

    @property
    def acceptors(self) -> tuple[str, ...]:
        """Those who choose the next term."""
        return self.members + (WITNESS,) * bool(self.roster.owner)

    def admits(self, roster: Roster) -> bool:
        """Whether this crew may commit."""
        return roster.digest == self.roster.digest != ""

    def needs_successor(self, roster: Roster) -> bool:
        """Whether this is a later crew than the term's, or the same one after it has taken the checkpoint folder."""
        own = self.roster
        if roster.digest == own.digest:
            return roster.owner not in ("", own.owner)
        return roster.generation != own.generation or roster.iteration >= own.iteration

    def peer(self, member: str) -> Peer:
        """The voter with this token."""
        return self.voters[self.members.index(member)]


def can_train(term: Term, side: Collection[str]) -> bool:
    """Whether these voters have enough ranks to go on by themselves."""
    return sum(each.ranks for each in term.voters if each.member in side) >= term.roster.least


def is_majority(term: Term, side: Collection[str]) -> bool:
    """Whether these are more than half of the voters, or half of them with the host."""
    return 2 * len(set(term.members).intersection(side)) + (term.host in side) > len(term.voters)


def is_quorum(term: Term, acceptors: Collection[str]) -> bool:
    """Whether these acceptors may choose the next term. Any two quorums intersect.

    With a checkpoint folder a minority can go on too, if the folder is on its side. So a majority needs the folder as
    well, unless all that it lacks is one machine of three or more, which cannot train alone.
    """
    side = set(term.members).intersection(acceptors)
    if WITNESS in acceptors and _may_use_witness(term, side):
        return True
    return is_majority(term, side) and not _may_use_witness(term, set(term.members) - side)


def _may_use_witness(term: Term, side: Collection[str]) -> bool:
    return bool(term.roster.owner and side) and (len(side) > 1 or len(term.voters) <= 2 or can_train(term, side))
