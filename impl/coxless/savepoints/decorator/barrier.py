"""A barrier in the store that outlasts an outage. It needs no process group: the script makes and destroys those."""

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress

from torch.distributed import Store

from coxless.errors import CoxlessError
from coxless.stores.torch_stores import close_store, fresh_clone, is_transient

_LEAST_NAP, _NAP_FOR_EACH_RANK = 0.01, 0.0001
"""Seconds. The store gets at most 10,000 requests a second from a barrier."""
_RECONNECT_PAUSE = 0.1
_OBJECTION = 1 << 30
_COUNTED = 1 << 30
"""Added to a rank's marker once the store has acknowledged its arrival."""


def barrier(
    origin: Store, key: str, rank: int, size: int, *, objects: bool, may_wait: Callable[[], bool]
) -> bool | None:
    """Wait for all ranks, and return whether any objects; None if some are missing when `may_wait` turns false.

    Raises the store's OSError or RuntimeError if the store is still away then, and CoxlessError at once if a cut
    connection leaves it unknown whether this rank was counted.
    """
    while True:
        try:
            with ExitStack() as opened:
                opened.callback(close_store, store := fresh_clone(origin))
                return _arrive(store, key, rank, size, objects=objects, may_wait=may_wait)
        except (OSError, RuntimeError) as error:
            if not (is_transient(error) and may_wait()):
                raise
        time.sleep(_RECONNECT_PAUSE)


def _arrive(
    store: Store, key: str, rank: int, size: int, *, objects: bool, may_wait: Callable[[], bool]
) -> bool | None:
    # After a reconnect the rank counts again only if the store has lost its data, and this marker with it.
    marker, nap = f"{key}:{rank}", 0.001
    marks = store.add(marker, 1)
    arrived = store.add(key, (marks == 1) * (1 + objects * _OBJECTION))
    if arrived % _OBJECTION < size and marks < _COUNTED:
        if marks > 1:  # `add` is not idempotent: a retry could open the barrier early
            raise CoxlessError(f"it was interrupted as rank {rank} arrived at a barrier")
        store.add(marker, _COUNTED)
    while arrived % _OBJECTION < size and may_wait():
        time.sleep(nap := min(1.3 * nap, _NAP_FOR_EACH_RANK * size + _LEAST_NAP))
        arrived = store.add(key, 0)
    with suppress(OSError, RuntimeError):  # the others have passed, so a retry would wait alone
        store.delete_key(marker)
    return None if arrived % _OBJECTION < size else bool(arrived >= _OBJECTION)
