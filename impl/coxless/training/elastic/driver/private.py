"""A rank's private state as it travels: what is large or seldom changes is sent only when it has changed."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from coxless.training.elastic.driver.exchange import Parts, decoded, encoded

USUAL, RARE, BUCKETS = NAMES = ("private", "rare", "buckets")
_KEPT = f"{RARE}/"
"""Before the name of each rare value that a slot holds."""


class Sender:
    """Makes the parts for the votes of one entry. A failed vote ends the entry, so all before the last have arrived."""

    def __init__(self) -> None:
        self._rare: dict[str, object] | None = None
        self._buckets: tuple[object] | None = None

    def parts(self, private: Any, buckets: object) -> Parts:
        """See `Entry.vote`. Raises TypeError for what cannot be sent."""
        has_rare = isinstance(private, dict) and isinstance(private.get(RARE), dict)
        rare, known = dict(private[RARE]) if has_rare else {}, self._rare or {}
        parts = {USUAL: encoded(private | {RARE: {}} if has_rare else private)}
        new = {name: encoded(each) for name, each in rare.items() if name not in known or known[name] is not each}
        if new or self._rare is None or len(rare) != len(known):
            lengths = json.dumps({name: len(new.get(name, b"")) for name in rare})
            parts[RARE] = b"".join([lengths.encode(), b"\n", *new.values()])
        if self._buckets != (buckets,):
            parts[BUCKETS] = encoded(buckets)
        self._rare, self._buckets = rare, (buckets,)
        return parts


def merged(slots: Sequence[Parts], sent: Sequence[Parts]) -> list[Parts]:
    """What each slot holds after a vote. One whose rank is missing stays as it is."""
    after: list[Parts] = []
    for index, parts in enumerate(sent):
        slot = (slots[index] if index < len(slots) else {}) | parts
        if RARE in slot:
            slot = {name: slot[name] for name in (USUAL, BUCKETS)} | _rare(slot, after[0] if after else {})
        after.append(slot)
    return [*after, *slots[len(after) :]]


def _rare(slot: Parts, first: Parts) -> Parts:
    """A copy of the best model is the same on all ranks, so what equals the first rank's is held once."""
    sent, rare = slot[RARE], {}
    start = sent.index(b"\n") + 1
    for key, length in json.loads(sent[:start]).items():
        name = _KEPT + key
        blob, start = sent[start : start + length] if length else slot[name], start + length
        rare[name] = first[name] if length and first.get(name) == blob else blob
    return rare


def of_slot(slots: Sequence[Parts], slot: int) -> Any:
    """The private state of a slot, in memory of its own; None if it never had a rank."""
    if slot >= len(slots):
        return None
    private = decoded(slots[slot][USUAL])
    for name, blob in slots[slot].items():
        if name.startswith(_KEPT):
            private[RARE][name.removeprefix(_KEPT)] = decoded(blob)
    return private
