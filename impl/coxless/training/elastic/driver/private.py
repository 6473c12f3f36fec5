"""A rank's private state as it travels: what is large or seldom changes is sent only when it has changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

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
            parts[RARE] = encoded({name: new.get(name) for name in rare})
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
            rare = {_KEPT + name: blob for name, blob in decoded(slot.pop(RARE)).items()}
            first = after[0] if after else {}
            rare = {name: slot[name] if blob is None else _shared(name, blob, first) for name, blob in rare.items()}
            slot = {name: slot[name] for name in (USUAL, BUCKETS)} | rare
        if BUCKETS in parts:
            slot[BUCKETS] = parts[BUCKETS].clone()  # a view would keep the whole message alive
        after.append(slot)
    return [*after, *slots[len(after) :]]


def _shared(name: str, blob: Tensor, first: Mapping[str, Tensor]) -> Tensor:
    """A copy of the best model is the same on all ranks, and is held once."""
    return first[name] if name in first and torch.equal(first[name], blob) else blob


def of_slot(slots: Sequence[Parts], slot: int) -> Any:
    """The private state of a slot, in memory of its own; None if it never had a rank."""
    if slot >= len(slots):
        return None
    private = decoded(slots[slot][USUAL])
    for name, blob in slots[slot].items():
        if name.startswith(_KEPT):
            private[RARE][name.removeprefix(_KEPT)] = decoded(blob)
    return private
