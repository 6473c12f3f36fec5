"""How full etcd's database is. At its quota etcd raises the alarm NOSPACE, and refuses writes until it is disarmed."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from google.protobuf.unknown_fields import UnknownFieldSet

DEFAULT_QUOTA = 2 << 30
"""etcd's quota (bytes) without `--quota-backend-bytes`."""
NEARLY_FULL = 0.8
"""The share of the quota from which a warning is due."""
MAKE_ROOM = (
    "run `etcdctl compact REVISION` (`etcdctl endpoint status -w json` shows it), `etcdctl defrag --cluster` and "
    "`etcdctl alarm disarm`"
)
KEEP_ROOM = "start etcd with --auto-compaction-mode=periodic --auto-compaction-retention=5m"
FULL = (
    f"etcd is full (database space exceeded) and refuses every write. To go on, {MAKE_ROOM}; to prevent it, {KEEP_ROOM}"
)
_QUOTA_FIELD = 12
"""`dbSizeQuota` in the StatusResponse of etcd 3.6 and later. aetcd's messages are older."""


class Space(NamedTuple):
    """What one member says about its database. Sizes are in bytes."""

    size: int
    """Of the file. The quota is about this."""
    in_use: int
    """Without the pages that a compaction has freed, which etcd uses again before the file grows."""
    quota: int | None
    """None: the member does not tell, as before etcd 3.6."""
    alarm: bool

    @classmethod
    def of(cls, status: Any) -> "Space":
        """Read a StatusResponse."""
        told = [field.data for field in UnknownFieldSet(status) if field.field_number == _QUOTA_FIELD]
        quota = getattr(status, "dbSizeQuota", 0) or (told[0] if told else 0)
        alarm = any("NOSPACE" in error for error in status.errors)
        return cls(status.dbSize, status.dbSizeInUse or status.dbSize, quota or None, alarm)

    @property
    def share(self) -> float:
        """How much of the quota is taken. Free pages count only where the file itself is about to reach the quota."""
        quota = self.quota or DEFAULT_QUOTA
        if self.quota is None and self.size > quota and not self.alarm:
            return 0.0  # its quota is a larger one, and not known
        return (self.size if self.size > 0.95 * quota else self.in_use) / quota


def fullest(spaces: Iterable[Space]) -> Space:
    """Return the member that matters: one that is full stops the writes of all."""
    return max(spaces, key=lambda space: (space.alarm, space.share))


def warning(space: Space) -> str | None:
    """Say that the database is full or nearly so, and what to do. None if it has room."""
    if space.alarm:
        return FULL
    if space.share < NEARLY_FULL:
        return None
    quota = (
        f"its quota of {_size(space.quota)}"
        if space.quota
        else f"its default quota of {_size(DEFAULT_QUOTA)} (before 3.6 etcd does not tell whether it has another one)"
    )
    return (
        f"etcd's database has {_size(space.size)}, and refuses every write at {quota}. To make room, {MAKE_ROOM}; to "
        f"keep it, {KEEP_ROOM}"
    )


def _size(size: int) -> str:
    return f"{size / (1 << 30):.2f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"
