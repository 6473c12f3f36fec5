"""Connects a launcher to the store of its own job, and to no other one that has come to the same address.

The identity of a job is `Term.job`, which its first launcher draws. The host writes it into each heartbeat.

A launcher that returns to find another job at the endpoint stays out of it, and waits as a part without a quorum. A job
with the same command that has not started its ranks counts as a replacement. A new launcher has no identity yet: if the
job ends while it arrives, it looks for a job again, and may found the next one.
"""

import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial

from torch.distributed import Store

from coxless.errors import StoreUnreachableError
from coxless.launcher.failover.board import BEAT, Beat, parsed
from coxless.launcher.failover.slowness import Slowness
from coxless.launcher.failover.terms import Term
from coxless.protocol import keys
from coxless.stores import tcp_store
from coxless.stores.guards import Guard
from coxless.stores.torch_stores import CONNECT_TIMEOUT

_FOR_A_BEAT, _LONGEST_PAUSE = 0.9, 0.2
"""Seconds. A store that has just been started lacks the host's heartbeat for a moment."""


def is_store_of(term: Term | None, beat: Beat | None) -> bool:
    """Whether a store with this heartbeat is that of the term. Without savepoints any server may stand in for it."""
    if beat is None:
        return term is None or not term.number
    return term is not None and (beat.job, beat.member) == (term.job, term.host)


class Access:
    """Any thread may use it."""

    def __init__(self, term: Callable[[], Term | None], slowness: Slowness) -> None:
        self.is_barred = False
        """The launcher's node rank is from the store of another job, so it must not act under it."""
        self._term, self._slowness = term, slowness

    def connect(self, address: str, *, timeout: timedelta = CONNECT_TIMEOUT) -> Store:
        """As `coxless.connect`. The client and each of its clones check the store before they write."""
        guard = Guard(self._check, partial(self._slack, self._term()))
        return self._connect(address, timeout, guard, only_reads=False)

    def look_into(self, address: str, timeout: timedelta) -> Store:
        """Connect to the store of any job, without a write."""
        return self._connect(address, timeout, Guard(slack=partial(self._slack, self._term())), only_reads=True)

    def _connect(self, address: str, timeout: timedelta, guard: Guard, *, only_reads: bool) -> Store:
        try:
            return tcp_store.connect_guarded(address, timeout, guard, only_reads=only_reads)
        except tcp_store.NoAnswerError:
            self._slowness.timed_out()
            raise

    def _slack(self, then: Term | None) -> float:
        now = self._term()
        return 0.0 if then and now and then.server != now.server else self._slowness.for_calls

    def _check(self, client: Store) -> None:
        deadline, pause = time.monotonic() + _FOR_A_BEAT, 0.01
        while True:
            beat = parsed(Beat, client.compare_set(BEAT, keys.PROBE, keys.PROBE))
            if is_store_of(self._term(), beat) and not self.is_barred:
                return
            if time.monotonic() > deadline + (0.0 if beat and self._term() else self._slowness.for_host):
                raise StoreUnreachableError(f"the store at {client.host}:{client.port} is not that of this job")
            time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)
