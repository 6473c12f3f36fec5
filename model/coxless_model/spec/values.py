"""The values that ranks write to the store: process identities, membership lists, decisions and votes.

The implementation names an epoch by a digest of its list. The model uses the list itself, together with the iteration
from which it is valid. Both identify the content.
"""

from collections.abc import Iterable
from functools import cached_property
from typing import Any, NamedTuple

from coxless_model.spec.store import Key

Perm = tuple[int, ...]


class Member(NamedTuple):
    """The identity of one process of a rank: the rank, a number that grows with each restart, and a random nonce.

    The number starts over if the store loses its data.
    """

    rank: int
    number: int
    nonce: int


class Listed(NamedTuple):
    """An entry of a membership list: a member, and whether it holds the model state."""

    member: Member
    holds: bool


Members = tuple[Listed, ...]


class Epoch(NamedTuple):
    """A membership list, with the iteration from which it is valid."""

    since: int
    members: Members


class Record(NamedTuple):
    """The ranks' agreed decision to start an iteration: its number, its members, and whether the last update counts.

    The store holds the latest decision under a single key, which the protocol calls the register.
    """

    generation: int
    """Identifies one start of the job from iteration 0. It differs if the job starts anew after a store loss."""
    iteration: int
    epoch: Epoch
    committed: bool
    """Whether the update of the previous iteration counts."""
    attention: bool
    winner: Member | None

    def raised(self) -> Record:
        """Return a copy of this decision with the `attention` bit set, as a failed or joining rank requests.

        The bit makes the ranks read each member's vote on the training step before they decide the next iteration.
        """
        return self._replace(attention=True)

    def lowered(self) -> Record:
        """Return a copy of this decision with the `attention` bit cleared.

        Without the bit, the ranks may decide the next iteration without reading who has failed or wants to join.
        """
        return self._replace(attention=False)

    def same(self, other: Record) -> bool:
        """Return whether both records are the same decision: equal in every field but `attention`.

        That bit is ignored because a failed or joining rank sets it later, to make the others read its vote.
        """
        return self.lowered() == other.lowered()


class Signature(NamedTuple):
    """A member's identity and its vote on the training step, as it writes them to the store at a barrier."""

    member: Member
    flag: str
    """The vote. o: its step worked. f: it failed, but the member holds the model state. j: it lacks that state."""


Signatures = tuple[Signature, ...]


def worst(signatures: Signatures) -> dict[Member, str]:
    """Return each member's vote on the training step, or the worse one if it voted twice.

    `signatures` are the (member, vote) pairs written at a barrier. From best to worst, the votes are "o" (the step
    worked), "f" (it failed) and "j" (the member lacks the model state).
    """
    said = frozenset(signatures)
    signers = dict.fromkeys(signature.member for signature in signatures)
    return {member: "j" if (member, "j") in said else "f" if (member, "f") in said else "o" for member in signers}


def genesis(generation: int) -> Record:
    """Return the placeholder decision with which a job starts: iteration 0, without members.

    `generation` tells this start from others, since a job may start anew after the store has lost its data.
    """
    return Record(generation, 0, Epoch(0, ()), committed=False, attention=True, winner=None)


def newer(one: Member, other: Member) -> bool:
    """Return whether `one` is a newer process of the same rank than `other`."""
    return one.rank == other.rank and one[1:] > other[1:]


def names(members: Members) -> tuple[Member, ...]:
    """Return only the members of a membership list, whose entries are (member, holds the model state) pairs."""
    return tuple(listed.member for listed in members)


def listed_as(members: Members, member: Member) -> Listed | None:
    """Return the entry of `member` in a membership list, or None if it is not listed."""
    return next((listed for listed in members if listed.member == member), None)


def newest_by_rank(members: Iterable[Member]) -> dict[int, Member]:
    """Return the newest member of each rank, keyed by rank."""
    return {member.rank: member for member in sorted(members)}


def newest(members: Iterable[Member]) -> tuple[Member, ...]:
    """Return the newest member of each rank, sorted by rank."""
    return tuple(newest_by_rank(members).values())


class Indexed(tuple[Member, ...]):
    """A tuple of members with a constant-time `in` test.

    The safety proof treats it as a plain tuple, and fails if this code differs from its copy in proof/ties/source.py.
    """

    @cached_property
    def _set(self) -> frozenset[Member]:
        return frozenset(self)

    def __contains__(self, member: object) -> bool:
        return member in self._set


def rename(thing: Any, perm: Perm) -> Any:
    """Return a copy of a model value with each rank r in it replaced by `perm[r]`, for symmetry reduction.

    The model stores sets as sorted tuples, so those are sorted again after the renaming.
    """
    if isinstance(thing, Member):
        return Member(perm[thing.rank], thing.number, thing.nonce)
    if isinstance(thing, tuple):
        parts = [rename(part, perm) for part in thing]
        if hasattr(thing, "_fields"):
            return type(thing)(*parts)
        # A plain tuple of named tuples stands for a set. Sorting gives each set one representation.
        return tuple(sorted(parts)) if parts and hasattr(parts[0], "_fields") else tuple(parts)
    return thing


def rename_key(key: Key, perm: Perm) -> Key:
    """Return a store key with each rank r in it replaced by `perm[r]`."""
    if key[0] in ("incarnation", "drawn_heartbeat", "last_iteration"):
        return (key[0], perm[key[1]])
    return (key[0], *(rename(part, perm) for part in key[1:]))
