"""Each shard of a savepoint says which one it is, wherever it goes: to another rank, or to the disk."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from coxless.training.elastic.entry import Savepoint

_KEY = "coxless_shard"


class Label(NamedTuple):
    """Which part of which savepoint a state is."""

    shard: int
    shards: int
    stamp: int
    """See `sources.Held`."""


class Labelled(NamedTuple):
    """A savepoint whose tree has its label."""

    savepoint: Savepoint
    label: Label

    def state_dict(self) -> dict[str, Any]:
        """See `Savepoint`."""
        return self.savepoint.state_dict() | {_KEY: tuple(self.label)}

    def compared(self) -> Any:
        """What the ranks compare while they train."""
        own = getattr(self.savepoint, "compared", None)
        return self.savepoint.state_dict().get("model", {}) if own is None else own()


def label_of(shared: Mapping[str, Any] | None) -> Label | None:
    """The label in the tree of a savepoint."""
    return Label(*shared[_KEY]) if shared is not None and _KEY in shared else None
