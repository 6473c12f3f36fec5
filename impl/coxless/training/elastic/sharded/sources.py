"""Which participant gives each shard. Pure functions of what all have said at the rendezvous.

Participants are listed replica by replica, so the one with index i holds shard i % replica_size.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

NO_STAMP = 0
"""The stamp of a rank whose call has no savepoint yet. Its state is only a position, the same for all shards."""


class Held(NamedTuple):
    """Which savepoint a participant has its shard of."""

    position: int
    stamp: int
    """Names the commit. A job that has gone back to a checkpoint comes to the same position with another one."""
    current: bool
    """The crew lists it as a holder. Then the same is true of its whole replica."""


def sources(held: Sequence[Held | None], replica_size: int) -> list[int] | None:
    """For each shard the participant that gives it. None if a shard of the furthest savepoint is missing.

    Without a holder, the shards may come from what is left of different replicas, and from checkpoints.

    Args:
        held: By index; None for a participant that has nothing.
        replica_size: The number of shards.
    """
    having = {index: each for index, each in enumerate(held) if each is not None}
    having = {index: each for index, each in having.items() if each.current} or having
    furthest = max((each.position for each in having.values()), default=0)
    for stamp in sorted({each.stamp for each in having.values() if each.position == furthest}):
        givers = [index for index, each in having.items() if each[:2] == (furthest, stamp)]
        found = [next((at for at in givers if at % replica_size == shard), None) for shard in range(replica_size)]
        if None not in found:
            return [at for at in found if at is not None]
    return None


def takers(held: Sequence[Held | None], source: int, replica_size: int) -> list[int]:
    """The participants that have to get the shard which `source` gives."""
    wanted = held[source]
    assert wanted is not None

    def has(each: Held | None) -> bool:
        return each is not None and each[:2] == wanted[:2] and (each.current or each.stamp != NO_STAMP)

    same_shard = range(source % replica_size, len(held), replica_size)
    return [index for index in same_shard if index != source and not has(held[index])]


def incomplete_position(held: Sequence[Held | None], replica_size: int) -> int | None:
    """The position that has to be given up because a shard of it is missing. None if the training can go on."""
    positions = [each.position for each in held if each is not None]
    return max(positions) if positions and sources(held, replica_size) is None else None
