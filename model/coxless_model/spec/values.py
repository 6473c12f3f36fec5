"""The values that the ranks write to the store: members, lists of members, records and signatures.

The implementation names an epoch by a digest of its list. The model uses the list itself, together with the iteration
from which it is valid. Both identify the content.
"""

from collections.abc import Iterable
from functools import cached_property
from typing import Any, NamedTuple

from coxless_model.spec.store import Key

Perm = tuple[int, ...]


class Member(NamedTuple):
    rank: int
    number: int
    nonce: int


class Listed(NamedTuple):
    member: Member
    holds: bool


Members = tuple[Listed, ...]


class Epoch(NamedTuple):
    since: int
    members: Members


class Record(NamedTuple):
    """A register value."""

    generation: int
    iteration: int
    epoch: Epoch
    committed: bool
    attention: bool
    winner: Member | None

    def raised(self) -> "Record":
        return self._replace(attention=True)

    def lowered(self) -> "Record":
        return self._replace(attention=False)

    def same(self, other: "Record") -> bool:
        """The same decision; attention may have come up in one of them."""
        return self.lowered() == other.lowered()


class Signature(NamedTuple):
    member: Member
    flag: str
    """o: its step worked; f: it failed, but the member holds the model state; j: it does not hold the state."""


Signatures = tuple[Signature, ...]


def worst(signatures: Signatures) -> dict[Member, str]:
    """What each says of itself; the worse, where it said two things: j outweighs f, and f outweighs o."""
    said = frozenset(signatures)
    signers = dict.fromkeys(signature.member for signature in signatures)
    return {member: "j" if (member, "j") in said else "f" if (member, "f") in said else "o" for member in signers}


def genesis(generation: int) -> Record:
    return Record(generation, 0, Epoch(0, ()), committed=False, attention=True, winner=None)


def newer(one: Member, other: Member) -> bool:
    """`one` is a newer incarnation of the same rank."""
    return one.rank == other.rank and one[1:] > other[1:]


def names(members: Members) -> tuple[Member, ...]:
    return tuple(listed.member for listed in members)


def listed_as(members: Members, member: Member) -> Listed | None:
    return next((listed for listed in members if listed.member == member), None)


def newest_by_rank(members: Iterable[Member]) -> dict[int, Member]:
    """The newest incarnation of each rank."""
    return {member.rank: member for member in sorted(members)}


def newest(members: Iterable[Member]) -> tuple[Member, ...]:
    """The newest incarnation of each rank, by rank."""
    return tuple(newest_by_rank(members).values())


class Indexed(tuple[Member, ...]):
    """A tuple for which `in` takes constant time. The proof takes it for a tuple, and checks this text."""

    @cached_property
    def _set(self) -> frozenset[Member]:
        return frozenset(self)

    def __contains__(self, member: object) -> bool:
        return member in self._set


def rename(thing: Any, perm: Perm) -> Any:
    """Anything made of the types above, with the ranks in it renamed, and sorted again where it was sorted by rank."""
    if isinstance(thing, Member):
        return Member(perm[thing.rank], thing.number, thing.nonce)
    if isinstance(thing, tuple):
        parts = [rename(part, perm) for part in thing]
        if hasattr(thing, "_fields"):
            return type(thing)(*parts)
        # A plain tuple of named ones is a set, kept sorted so that there is one way to write it.
        return tuple(sorted(parts)) if parts and hasattr(parts[0], "_fields") else tuple(parts)
    return thing


def rename_key(key: Key, perm: Perm) -> Key:
    if key[0] in ("incarnation", "drawn_heartbeat", "last_iteration"):
        return (key[0], perm[key[1]])
    return (key[0], *(rename(part, perm) for part in key[1:]))
