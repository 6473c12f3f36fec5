"""A term, and the quorums that may choose the next one."""

from collections.abc import Collection
from enum import StrEnum, auto
from typing import NamedTuple

from coxless._internal.processes import ProcessId
from coxless.launcher.failover.fence_rules import Fence
from coxless.launcher.identity import Identity

WITNESS = "the checkpoint folder"
"""Its name among the acceptors. A launcher's name is its token."""
PEER_KEY = "coxless_failover:peer:{}"
"""The store's key for the `Peer` of each member of the crew, by the nonce in its name."""


class StoreMovedError(Exception):
    """The launcher has to join a new crew, in another store."""


class Replacement(StrEnum):
    """Whether a launcher has the job's endpoint, and what it knows of the one that had it before."""

    NONE = auto()
    SAME_ADDRESS = auto()
    SAME_HOST = auto()
    """It sees that the old process has ended."""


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
    replaces: Replacement = Replacement.NONE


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
    fence: Fence | None = None
    """Only in a job on the protocol."""

    @staticmethod
    def older_length() -> int:
        """The number of fields in the terms that releases up to 0.7.0 have left in checkpoint folders."""
        return 5


class Term(NamedTuple):
    """Which launchers make up the job, and where their store is."""

    job: str
    """A random name, from the launcher that has started the job's first store."""
    endpoint: str
    """The address of that store."""
    store: str
    host: str
    """The voter that runs the store."""
    voters: tuple[Peer, ...]
    forced: int = 0
    """Grows with each term that is proposed without a quorum: see `election.may_force`.

    Such a term may fork the job. The increment is random, so that two branches do not share a position.
    """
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
    def tiebreaker(self) -> str:
        """The voter at the endpoint, since only its replacement can be told from a spare. Without one, the host."""
        there = [each.member for each in self.voters if each.replaces is not Replacement.NONE]
        return there[0] if there and self.host not in there else self.host

    @property
    def spare(self) -> Peer | None:
        """The spare that votes: see `with_spare`."""
        return next((each for each in self.voters if not each.ranks and each.member != self.host), None)

    @property
    def acceptors(self) -> tuple[str, ...]:
        """Those who choose the next term."""
        return self.members + (WITNESS,) * bool(self.roster.owner)

    def admits(self, roster: Roster) -> bool:
        """Whether this crew may commit."""
        return roster.digest == self.roster.digest != ""

    def lists(self, nonces: Collection[str]) -> bool:
        """Whether these members of a crew are all voters."""
        return {each.nonce for each in self.voters}.issuperset(nonces)

    def needs_successor(self, roster: Roster, nonces: Collection[str] = ()) -> bool:
        """Whether this is a later crew than the term's, or the same one with a new folder or a missing voter."""
        own = self.roster
        if roster.digest == own.digest:
            return roster.owner not in ("", own.owner) or not self.lists(nonces)
        return roster.generation != own.generation or roster.iteration >= own.iteration

    def peer(self, member: str) -> Peer:
        """The voter with this token."""
        return self.voters[self.members.index(member)]


class Successor(NamedTuple):
    """The crew and the voters that the host has to propose after a term."""

    of: Term
    roster: Roster
    voters: tuple[Peer, ...]


def with_spare(voters: tuple[Peer, ...], spare: Peer | None) -> tuple[Peer, ...]:
    """Let a spare vote if that makes the number odd. So two machines and a spare survive the loss of any one."""
    if spare is None or len(voters) % 2 or any(each.member == spare.member for each in voters):
        return voters
    return (*voters, spare)


def can_train(term: Term, side: Collection[str]) -> bool:
    """Whether these voters have enough ranks to go on by themselves."""
    return sum(each.ranks for each in term.voters if each.member in side) >= term.roster.least


def is_majority(term: Term, side: Collection[str]) -> bool:
    """Whether these are more than half of the voters, or half of them with the tiebreaker."""
    return 2 * len(set(term.members).intersection(side)) + (term.tiebreaker in side) > len(term.voters)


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


class JobView(NamedTuple):
    """What a launcher knows of the job while it is a member of the launchers' crew."""

    roster: Roster = Roster()
    nonces: tuple[str, ...] = ()
    """Those of all members, if this launcher is one of those that apply for the term."""
    server: tuple[str, int] | None = None
    """The store in which this crew meets."""
    identity: Identity | None = None
    has_state: bool = False
