"""What each rank has seen in the first step after a savepoint. Only the ranks understand the entries."""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import xxhash

Entries = dict[str, Any]
_RECENT = 3
"""Savepoints whose entries stay: the newest ones may not be committed yet."""


class Fingerprints:
    """By the number of their savepoint, and by rank. The caller holds a lock."""

    def __init__(self) -> None:
        self._kept: dict[int, dict[int, Entries]] = {}
        self._complete: dict[int, set[int]] = {}

    def add(self, number: int, rank: int, entries: Entries, *, complete: bool = False) -> None:
        """The first value of an entry stays, since later ones come from resumes. complete: the step is over."""
        known = self._kept.setdefault(number, {})
        known[rank] = entries | known.get(rank, {})
        self._complete.setdefault(number, set()).update([rank] * complete)

    def of(self, number: int, rank: int) -> Entries:
        """Empty if the step has not begun, or its machine has gone with them."""
        return self._kept.get(number, {}).get(rank, {})

    def are_complete(self, number: int, ranks: Collection[int]) -> bool:
        """Whether these ranks have ended that step."""
        return self._complete.get(number, set()).issuperset(ranks)

    def prune(self, needed: Collection[int]) -> None:
        """Forget all but the newest savepoints and these."""
        for number in set(list(self._kept)[:-_RECENT]).difference(needed):
            del self._kept[number], self._complete[number]

    def encoded(self, number: int, ranks: Collection[int]) -> str:
        """Those of some ranks, for another machine or a checkpoint; "" if there are none."""
        found = {rank: entries for rank in ranks if (entries := self.of(number, rank))}
        text = json.dumps(found)
        return json.dumps({"checksum": _checksum(text), "ranks": text}) if found else ""

    def adopt(self, number: int, encoded: str | bytes) -> None:
        """Undo `encoded`. Damaged text is left out: it would only raise a false alarm."""
        with suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
            outer: Mapping[str, str] = json.loads(encoded)
            if outer["checksum"] == _checksum(outer["ranks"]):
                for rank, entries in json.loads(outer["ranks"]).items():
                    self.add(number, int(rank), entries)


def _checksum(text: str) -> str:
    return xxhash.xxh3_64_hexdigest(text.encode())
