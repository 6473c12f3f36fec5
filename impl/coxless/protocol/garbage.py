"""Garbage collection of the store: finds the keys that no rank will read again.

There is no I/O here. The housekeeper lists the keys, and deletes what is named here.
"""

from collections.abc import Iterable, Sequence

from coxless.protocol import keys
from coxless.protocol.values import Member, parse_member


def garbage(listed_keys: Iterable[str], before: int, participants: Sequence[Member]) -> list[str]:
    """Return the store keys that can be deleted: those of old barriers, and the heartbeats of replaced processes.

    Ranks normally delete old keys themselves, but a rank that dies leaves some behind. A process counts as replaced if
    it is not in `participants`, and its rank has a newer process.

    Deleting these keys is safe: a rank that still uses them is behind, so its proposals fail anyway. If `participants`
    is out of date, a live process may lose its heartbeat key. Its peers take that change as a sign of life, and its
    next heartbeat writes the key again.

    Args:
        listed_keys: Every key in the store.
        before: The first iteration whose barrier may still be in use.
        participants: The processes in the membership list that has just taken effect.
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
