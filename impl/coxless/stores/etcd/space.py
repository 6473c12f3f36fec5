"""How full etcd's database is. At its quota etcd raises the alarm NOSPACE, and refuses writes until it is disarmed."""

import http.client
import re
import ssl
from contextlib import closing
from typing import Any, NamedTuple

from google.protobuf.unknown_fields import UnknownFieldSet  # type: ignore[import-untyped]

from coxless.stores.etcd.address import EtcdAddress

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
SHORTEST_PAUSE, LONGEST_PAUSE = 1.0, 30.0
"""The limits of the pause between a process's checks of the database size, in seconds."""
_METRICS = (
    b"etcd_mvcc_db_total_size_in_bytes",
    b"etcd_mvcc_db_total_size_in_use_in_bytes",
    b"etcd_server_quota_backend_bytes",
)
_QUOTA_FIELD = 12
"""`dbSizeQuota` in the StatusResponse of etcd 3.6 and later. aetcd's messages are older."""


class Space(NamedTuple):
    """The size and the quota of one etcd member's database, in bytes."""

    size: int
    """The size of the file, to which the quota applies."""
    in_use: int
    """The size without the pages that a compaction has freed, which etcd uses again before the file grows."""
    quota: int | None
    """None if the member does not report it."""
    alarm: bool
    """Whether the alarm NOSPACE is raised, so that etcd refuses writes."""

    @classmethod
    def of(cls, status: Any) -> Space:
        """Parse etcd's StatusResponse."""
        told = [field.data for field in UnknownFieldSet(status) if field.field_number == _QUOTA_FIELD]
        quota = getattr(status, "dbSizeQuota", 0) or (told[0] if told else 0)
        alarm = any("NOSPACE" in error for error in status.errors)
        return cls(status.dbSize, status.dbSizeInUse or status.dbSize, quota if quota > 0 else None, alarm)

    @property
    def share(self) -> float:
        """The used fraction of etcd's quota, or of the default quota if the member reports none.

        Free pages in the database file count as used only if the file exceeds 95 % of the quota. The result is 0 if the
        unreported quota must be above the default: the file is larger than that, yet etcd has raised no NOSPACE alarm.
        """
        quota = self.quota or DEFAULT_QUOTA
        if self.quota is None and self.size > quota and not self.alarm:
            return 0.0  # the member's quota must be larger than the default, and is not known
        return (self.size if self.size > 0.95 * quota else self.in_use) / quota


def space_in_metrics(address: EtcdAddress, endpoint: str, limit: float) -> Space | None:
    """Return the database size and quota from the /metrics page of the etcd member at `endpoint`; None on failure.

    `address` supplies the TLS settings, and `limit` is the timeout in seconds. The result's `alarm` is always False,
    since the page lacks it. This is the fallback for etcd's Status call, which has no quota before etcd 3.6, and which
    etcd 3.5.30 allows only to root.
    """
    try:
        if address.tls:
            context = ssl.create_default_context(cafile=address.ca or None)
            if address.cert:
                context.load_cert_chain(address.cert, address.key)
            web: http.client.HTTPConnection = http.client.HTTPSConnection(endpoint, timeout=limit, context=context)
        else:
            web = http.client.HTTPConnection(endpoint, timeout=limit)
        with closing(web):
            web.request("GET", "/metrics")
            found = dict(re.findall(rb"^(etcd_\w+) (\S+)$", web.getresponse().read(), re.MULTILINE))
        size, in_use, quota = (int(float(found[name])) for name in _METRICS)
        return Space(size, in_use, quota if quota > 0 else None, alarm=False)
    except OSError, KeyError, ValueError, http.client.HTTPException:
        return None


def next_pause(pause: float, before: float, share: float) -> float:
    """Return the seconds until the next check of etcd's database size.

    In the last `pause` seconds, the used fraction of the quota went from `before` to `share`. The pause doubles, but is
    at most a quarter of the time until the database is full at that rate, and stays within fixed limits.
    """
    growth = (share - before) / pause
    until_full = (1 - share) / growth if growth > 0 else LONGEST_PAUSE * 4
    return max(SHORTEST_PAUSE, min(2 * pause, LONGEST_PAUSE, until_full / 4))


def warning(space: Space) -> str | None:
    """Return a warning with advice if the database is full or nearly so; None if it has room."""
    if space.alarm:
        return FULL
    if space.share < NEARLY_FULL:
        return None
    quota = (
        f"its quota of {_size(space.quota)}"
        if space.quota
        else f"its default quota of {_size(DEFAULT_QUOTA)}, unless it was given another one"
    )
    return (
        f"etcd's database has {_size(space.size)}, and refuses every write at {quota}. To make room, {MAKE_ROOM}; to "
        f"keep it, {KEEP_ROOM}"
    )


def _size(size: int) -> str:
    return f"{size / (1 << 30):.2f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.1f} MiB"
