"""When the ranks of a job on the protocol may change their members, and may use a new store. This does no I/O.

A term's fence has each list of members with which its store may go on. A rank never returns to an earlier store, and
a crew needs the vote of each member. So once a member of each list has come to a new store, or is dead, the old store
can decide at most the iteration that this member has voted on. Only then does the new store get its first permit.
"""

from collections.abc import Collection
from typing import NamedTuple

Names = tuple[str, ...]
"""The members of one list."""


class Fence(NamedTuple):
    """The lists with which the ranks may go on in one store."""

    server: tuple[str, int] | None = None
    """That store, as `Term.server`. None before the job's first permit."""
    prefix: str = ""
    """That of the run's keys."""
    at: str = ""
    """The barrier at which these lists may be proposed; "" once it is decided."""
    lists: tuple[Names, ...] = ()


def granted(
    fence: Fence, server: tuple[str, int], at: str, listed: Names, proposed: Names, dead: Collection[str] = ()
) -> Fence | None:
    """Return the fence under which a list may be proposed, or None while an earlier store may still be in use.

    Args:
        fence: That of the present term.
        server: The store of that term.
        at: The barrier of the register in that store.
        listed: The register's members. They may go on without a permit.
        proposed: The new list. Its members have signed in that store.
        dead: The members that have left, or whose launchers have seen them end.
    """
    arrived = {*proposed, *dead}
    if fence.server != server and any(arrived.isdisjoint(each) for each in fence.lists):
        return None
    possible = fence.lists if (fence.server, fence.at) == (server, at) else (listed,) if listed else ()
    return fence._replace(server=server, at=at, lists=possible if proposed in possible else (*possible, proposed))


def settled(fence: Fence, server: tuple[str, int], at: str, listed: Names) -> Fence:
    """Return the fence with only the list that was decided, once the register is not at the barrier of its permits."""
    is_decided = fence.server == server and fence.at != at and listed
    return fence._replace(at="", lists=(listed,)) if is_decided else fence
