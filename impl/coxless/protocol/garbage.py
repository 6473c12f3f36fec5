"""Garbage collection of the store: finds the keys that no rank will read again.

There is no I/O here. The housekeeper lists the keys, and deletes what is named here.
"""

from collections.abc import Iterable, Sequence

from coxless.protocol import keys
from coxless.protocol.values import Member, parse_member


def garbage(listed_keys: Iterable[str], before: int, participants: Sequence[Member]) -> list[str]:
    """Return the keys that dead ranks have left behind. A rank that dies never makes the deletions it had planned.

    Garbage are the keys of every barrier before that of iteration `before`: nobody stands there any more, even if some
    rank does not know yet. So is the heartbeat of every incarnation that does not take part while its rank has a newer
    one.

    A heartbeat is read only for a member of the register's list that is missing at its barrier. A rank that still uses
    an older list cannot decide anything with it, since the register has moved on. Even the newest list may be old
    already, and then a live member's heartbeat is deleted. That harms nobody: to a failure detector it is a change like
    any other, and the next heartbeat writes the key again.

    Args:
        listed_keys: Every key in the store.
        before: The first iteration whose barrier may still be in use.
        participants: Who takes part in the epoch that has just begun.
    """
    taking_part = set(participants)
    doomed, beating = [], []
    for key in listed_keys:
        k = keys.iteration_of_barrier(key)
        if k is not None and k < before:
            doomed.append(keys.without_ending(key))  # deleting the count deletes its parts, too
        member = _beating(key)
        if member is not None:
            beating.append(member)
    newest: dict[int, Member] = {}
    for member in [*beating, *participants]:
        newest[member.rank] = max(newest.get(member.rank, member), member)
    return [*dict.fromkeys(doomed)] + [
        keys.heartbeat(m) for m in beating if m not in taking_part and m != newest[m.rank]
    ]


def _beating(key: str) -> Member | None:
    if not key.startswith(keys.heartbeat("")):
        return None
    try:
        return parse_member(key.removeprefix(keys.heartbeat("")))
    except ValueError:  # another program's key
        return None
