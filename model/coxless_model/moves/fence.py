"""The fence of a term, and how a permit or a decision changes it. `missing` names the guard that a mutant lacks."""

from collections.abc import Collection
from typing import Any, NamedTuple

Group = tuple[Any, ...]
"""A set of members, in ascending order."""
At = tuple[int, int]
"""The generation and the iteration of a register."""


class Fence(NamedTuple):
    server: int = 0
    """The store for which the fence was last changed. Stores are numbered in the order of the moves."""
    at: At | None = None
    """The register of that store for which `lists` were permitted; None once the fence is settled."""
    lists: tuple[Group, ...] = ()
    """Each set of members with which that store may go on."""

    def allows(self, at: At, present: Group, proposed: Group) -> bool:
        """Whether a rank of that store may propose these members, after the register `at` with the list `present`."""
        return proposed in self.lists and (proposed == present or self.at == at)


class Permit(NamedTuple):
    at: At
    members: Group


def unanchored(fence: Fence, anchors: Collection[Any]) -> tuple[Group, ...]:
    """The lists of the fence that have none of these members."""
    return tuple(each for each in fence.lists if not any(member in anchors for member in each))


def granted(
    fence: Fence, server: int, wanted: Permit, present: Group, dead: Collection[Any], missing: str = ""
) -> Fence | None:
    """The fence with which the store `server` may give a permit, or None if it has to wait.

    `present` is the list of its register, and `dead` are the members that are marked dead in it.
    """
    if fence.server != server and missing != "anchor":
        free = unanchored(fence, (*wanted.members, *(() if missing == "dead_anchor" else dead)))
        if free and (missing != "each_list" or free == fence.lists):
            return None
    if (fence.server, fence.at) == (server, wanted.at) and missing != "add_list":
        lists = fence.lists
    else:
        lists = (present,) if present and missing != "keep_list" else ()
    return Fence(server, wanted.at, tuple(sorted({*lists, wanted.members})))


def settled(fence: Fence, server: int, at: At, present: Group, missing: str = "") -> Fence | None:
    """The fence without the lists that the store can no longer decide, or None if it has to stay as it is.

    `at` and `present` describe the register of the store `server`.
    """
    own = fence.server == server or missing == "settle_own"
    past = fence.at != at or missing == "settle_late"
    return Fence(server, None, (present,)) if own and past and present and missing != "settle" else None
