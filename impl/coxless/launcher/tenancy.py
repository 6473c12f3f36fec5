"""Keeps a launcher out of another job that has come to the store which `--store` names.

For the store of a torchrun line, `failover.access` does that.
"""

import json
from datetime import timedelta
from typing import NamedTuple

from torch.distributed import Store

from coxless._internal.codec import parsed
from coxless.errors import OtherRunError, StoreUnreachableError
from coxless.launcher.identity import Identity, Line, refusal
from coxless.protocol import keys
from coxless.stores.connect import connect
from coxless.stores.connection import Connection
from coxless.stores.guards import Guard, guarded
from coxless.stores.torch_stores import CONNECT_TIMEOUT, close_store

_KEY = "savepoints:job"
_TAKEN = "another job has started at the store while this launcher was away. Give each job a --run-id of its own"


class Tenant(NamedTuple):
    """A job that has started its ranks."""

    job: str
    """The name that it has drawn at its founding."""
    crew: str
    """The generation of its crew."""
    identity: Identity | None


def is_foreign(found: Tenant, own: Tenant, line: Line) -> bool:
    """Whether that is another job. New machines of the same crew and command are replacements, under any name."""
    return found.job != own.job and (found.crew != own.crew or bool(refusal(found.identity, line)))


class Tenancy:
    """Checks each new connection of a launcher that has started its ranks. Any thread may use it."""

    def __init__(self, line: Line) -> None:
        self._line = line
        self.own: Tenant | None = None
        self._prefix, self._is_taken = "", False

    def connect(self, address: str, *, timeout: timedelta = CONNECT_TIMEOUT) -> Store:
        """As `coxless.connect`. The client and each of its clones check the store before they write."""
        store = connect(address, timeout=timeout)
        try:
            return guarded(store, Guard(self._check))
        except BaseException:
            close_store(store)
            raise

    def announce(self, connection: Connection, own: Tenant) -> None:
        """Belong to this job, and replace the record of an earlier one. Raises ConnectionBroken."""
        connection.set(_KEY, json.dumps(own))
        connection.ping()
        self._prefix, self.own = connection.prefix, own

    def renew(self, connection: Connection) -> None:
        """Restore a lost record, and check an old connection, as after a freeze. Raises ConnectionBroken."""
        if self.own is not None:
            self._compare(connection.compare_set(_KEY, "", json.dumps(self.own)))

    def refuse_taken(self) -> None:
        """Raises OtherRunError if a connection has met another job."""
        if self._is_taken:
            raise OtherRunError(_TAKEN)

    def _check(self, client: Store) -> None:
        if self.own is not None:
            self._compare(client.compare_set(self._prefix + _KEY, keys.PROBE, keys.PROBE))
        if self._is_taken:
            raise StoreUnreachableError(_TAKEN)

    def _compare(self, record: str | bytes) -> None:
        found, own = parsed(Tenant, record), self.own
        if found is not None and own is not None and is_foreign(found, own, self._line):
            self._is_taken = True
