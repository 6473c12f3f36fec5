"""Warns before etcd's quota is reached: every process of a run polls the size, and one of them logs."""

import contextlib
import logging
import threading
from datetime import timedelta

from aetcd import rpc
from torch.distributed import DistError

from coxless.events import happened
from coxless.stores.etcd.cells import Layout, delete, put, revision_is
from coxless.stores.etcd.cluster import TXN, Cluster, Deadline, Unanswered
from coxless.stores.etcd.space import NEARLY_FULL, SHORTEST_PAUSE, next_pause, warning

logger = logging.getLogger(__name__)

_LIMIT = timedelta(seconds=5)
_ROOMY = NEARLY_FULL - 0.1
"""Below this share of the quota, somebody has freed space, and another warning may be due later."""


def watch_space(cluster: Cluster, layout: Layout, lease: int, stop: threading.Event) -> None:
    """Poll the size of etcd's database until `stop` is set, and log a warning if it is nearly full.

    So that a job warns once, its processes race to create the key `layout.warned`, under the lease with the ID `lease`.
    The winner warns, and so does one that got no reply. The key is deleted when space has been freed, so that the
    warning can come again. If etcd is already full, nothing is logged: the next write reports that.
    """
    pause, share, told = SHORTEST_PAUSE, 0.0, False
    while not stop.wait(pause):
        space = cluster.space(Deadline(_LIMIT), everywhere=False)
        now = share if space is None else space.share
        pause, share = next_pause(pause, share, now), now
        if space is None or space.alarm:  # the next write reports the alarm
            continue
        with contextlib.suppress(Unanswered, DistError):  # the next poll tries again
            if not told and share >= NEARLY_FULL:
                if _is_first(cluster, layout.warned, lease):
                    details = {"size": space.size, "quota": space.quota}
                    happened("store_nearly_full", logger, logging.WARNING, "%s", warning(space), rank=None, **details)
                told = True
            elif told and share < _ROOMY:
                cluster.once(TXN, rpc.TxnRequest(success=[delete(layout.warned)]), Deadline(_LIMIT))
                told = False


def _is_first(cluster: Cluster, key: bytes, lease: int) -> bool:
    create = rpc.TxnRequest(compare=[revision_is(key, 0)], success=[put(key, b"", lease)])
    try:
        return bool(cluster.once(TXN, create, Deadline(_LIMIT)).succeeded)
    except Unanswered:  # the transaction may have been applied, and two warnings are better than none
        return True
