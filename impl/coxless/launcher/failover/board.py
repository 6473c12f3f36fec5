"""The keys of the failover in a store. They belong to no run, since a newcomer has to find them first."""

import json
import logging
from collections.abc import Callable
from datetime import timedelta
from typing import NamedTuple

from torch.distributed import Store

from coxless._internal.codec import parsed as parsed
from coxless.errors import CoxlessError
from coxless.launcher.failover.terms import PEER_KEY, Peer, Roster
from coxless.launcher.identity import Line
from coxless.protocol.operations import ConnectionBroken
from coxless.runtime.host_beat import BEAT as BEAT
from coxless.runtime.host_beat import Beat as Beat
from coxless.stores.connection import Connection, LazyConnection
from coxless.stores.outage import Outage

TERM = "coxless_failover:term"
"""The latest `Term` that the launcher of this store knows. It may name another store."""
CREW = "coxless_failover:crew"
PEER = PEER_KEY
SPARE = "coxless_failover:spare"
LEAVER = "coxless_failover:leaver"
"""In a job on the protocol: the `Peer` of a voter that is about to end."""
CALLER = "coxless_failover:caller"
"""At the job's first address: a `Peer` that looks for a replacement there."""
FOUNDER = "coxless_failover:founder"
STORE_ERRORS = (CoxlessError, ConnectionBroken, RuntimeError)
_CONNECT = timedelta(seconds=1)


class Founder(NamedTuple):
    """In `FOUNDER`: what tells a replacement at the endpoint from the first launcher of another job."""

    run: str
    line: Line
    has_trained: bool


class Application(NamedTuple):
    """A crew's request for a term, in `CREW`."""

    job: str
    roster: Roster
    nonces: tuple[str, ...]


class Offer(NamedTuple):
    """The heartbeat of a spare that would vote, in `SPARE`. A job with a checkpoint folder needs none."""

    peer: Peer
    serial: int


class Board:
    """A connection for one thread, made at its first use. Its methods raise one of `STORE_ERRORS`."""

    def __init__(self, address: str, connect: Callable[[str, timedelta], Store]) -> None:
        self.address, self._open = address, connect
        self.founder: Founder | None = None
        """What its user has last written to `FOUNDER`."""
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

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
