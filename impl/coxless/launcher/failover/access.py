"""Connects a launcher to the store of its own job, and to no other one that has come to the same address.

The identity of a job is `Term.job`, which its first launcher draws. The host writes it into each heartbeat.

A launcher that returns to find another job at the endpoint stays out of it, and waits as a part without a quorum. A job
with the same command that has not started its ranks counts as a replacement. A new launcher has no identity yet: if the
job ends while it arrives, it looks for a job again, and may found the next one.
"""

import json
import logging
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial

from torch.distributed import Store

from coxless.errors import CoxlessError, StoreUnreachableError
from coxless.launcher.failover.board import BEAT, FOUNDER, TERM, Beat, Founder, is_store_of, parsed
from coxless.launcher.failover.machine.state import State
from coxless.launcher.failover.terms import Term
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.stores import tcp_store
from coxless.stores.connection import Connection, LazyConnection
from coxless.stores.guards import Guard
from coxless.stores.outage import Outage
from coxless.stores.torch_stores import CONNECT_TIMEOUT

STORE_ERRORS = (CoxlessError, ConnectionBroken, RuntimeError)
_CONNECT = timedelta(seconds=1)
_FOR_A_BEAT, _LONGEST_PAUSE = 0.9, 0.2
"""Seconds. A store that has just been started lacks the host's heartbeat for a moment."""


class Access:
    """Any thread may use it."""

    def __init__(self, state: Callable[[], State], timed_out: Callable[[], object]) -> None:
        """timed_out: called when a store has accepted a connection, and has not answered in time."""
        self._state, self._timed_out = state, timed_out

    def connect(self, address: str, *, timeout: timedelta = CONNECT_TIMEOUT) -> Store:
        """As `coxless.connect`. The client and each of its clones check the store before they write."""
        guard = Guard(self._check, partial(self._slack, self._state().term))
        return self._connect(address, timeout, guard, only_reads=False)

    def look_into(self, address: str, timeout: timedelta) -> Store:
        """Connect to the store of any job, without a write."""
        return self._connect(address, timeout, Guard(slack=partial(self._slack, self._state().term)), only_reads=True)

    def _connect(self, address: str, timeout: timedelta, guard: Guard, *, only_reads: bool) -> Store:
        try:
            return tcp_store.connect_guarded(address, timeout, guard, only_reads=only_reads)
        except tcp_store.NoAnswerError:
            self._timed_out()
            raise

    def _slack(self, then: Term | None) -> float:
        state = self._state()
        return 0.0 if then and state.term and then.server != state.term.server else state.slowness.for_calls

    def _check(self, client: Store) -> None:
        deadline, pause = time.monotonic() + _FOR_A_BEAT, 0.01
        while True:
            beat, state = parsed(Beat, client.compare_set(BEAT, keys.PROBE, keys.PROBE)), self._state()
            if is_store_of(state.term, beat) and not state.is_displaced:
                return
            if time.monotonic() > deadline + (0.0 if beat and state.term else state.slowness.for_host):
                raise StoreUnreachableError(f"the store at {client.host}:{client.port} is not that of this job")
            time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)


class Board:
    """A connection to the keys of `board` for one thread, made at its first use. It raises one of `STORE_ERRORS`."""

    def __init__(self, address: str, connect: Callable[[str, timedelta], Store]) -> None:
        self.address, self._open = address, connect
        self._founder: Founder | None = None
        """The last that it has published."""
        self._last_read: Connection
        self._connection = LazyConnection(self._connect, _CONNECT.total_seconds())

    def _connect(self) -> Connection:
        return Connection(self._open(self.address, _CONNECT), limit=_CONNECT, outage=Outage(logging.DEBUG))

    @property
    def connection(self) -> Connection:
        """The connection itself, for other keys than the board's."""
        return self._connection.get()

    def get[T](self, kind: type[T], key: str) -> T | None:
        """Read a record."""
        self._last_read = self._connection.get()
        return parsed(kind, self._last_read.read(key))

    def put(self, key: str, record: tuple[object, ...] | None) -> None:
        """Write a record to the server that `get` has last read, and wait until it has arrived."""
        self._last_read.set(key, json.dumps(record))
        self._last_read.ping()

    def publish(self, term: Term, founder: Founder, beat: Beat) -> None:
        """Write a heartbeat with the next serial, after the other two records if the store lacks them."""
        last = self.get(Beat, BEAT)
        if last is None or (last.job, last.position) != (term.job, term.position):
            self.put(TERM, term)
        if last is None or self._founder != founder:
            self.put(FOUNDER, founder)
            self._founder = founder
        self.put(BEAT, beat._replace(serial=last.serial + 1 if last else 0))

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
