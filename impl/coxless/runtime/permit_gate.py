"""A rank's side of the fence, which keeps the ranks on an old store from going on after the store has moved.

While its members stay the same, a crew needs the vote of each. So it stops as soon as one has left for another store.
To change its members, it needs a permit from the store's launcher, which has a quorum of the launchers record the new
list first (`launcher.failover.fence_rules`). To the protocol the wait for a permit is only a delay, or a broken
connection.
"""

import hashlib
import json
import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import NamedTuple

from coxless._internal.codec import parsed
from coxless.protocol import RankState
from coxless.protocol.operations import CompareSet, ConnectionBroken
from coxless.protocol.values import Listed, Record, parse_record
from coxless.runtime.moving import has_no_known_host
from coxless.stores.connection import Connection

APPLICATION, PERMIT = "coxless_failover:application", "coxless_failover:permit"
"""Keys without the prefix of a run."""
PATIENCE = 1.0
"""Seconds for which a rank waits for a permit, before it looks again at who is missing."""
_FIRST_PAUSE, _LONGEST_PAUSE, _PER_RANK = 0.002, 0.05, 0.0005
"""Seconds between two looks at the permit. The last is added for each rank, to limit the load on the store."""


class Application(NamedTuple):
    """A rank's request for a permit. The default only tells the launchers that the ranks run the protocol."""

    prefix: str = ""
    """That of the run's keys."""
    at: str = ""
    """See `barrier_of`."""
    epoch: str = ""
    """The ID of the list that the rank wants to propose."""


class Permit(NamedTuple):
    """The lists that may be proposed at one barrier. The launcher writes it only to its own store."""

    at: str = ""
    digests: tuple[str, ...] = ()
    """See `digest_of`. Empty until this store has had its first permit."""


def barrier_of(record: Record) -> str:
    """Name the barrier at the end of this record's iteration."""
    return f"{record.generation}:{record.iteration}"


def names_in(listed: Iterable[Listed]) -> tuple[str, ...]:
    """Return the names of a list's members, in its order."""
    return tuple(str(member) for member, _ in listed)


def digest_of(names: Iterable[str]) -> str:
    """Return a hash of the names of a list's members."""
    return hashlib.sha256(",".join(names).encode()).hexdigest()[:16]


def allows(permit: Permit, at: str, listed: tuple[str, ...], proposed: tuple[str, ...]) -> bool:
    """Decide whether a crew with the members `listed` may propose `proposed` at the barrier `at`."""
    return digest_of(proposed) in permit.digests and (proposed == listed or permit.at == at)


class Gate:
    """Holds back a rank's proposals of a new epoch until they have a permit. The training thread uses it."""

    def __init__(self, connection: Connection, state: RankState) -> None:
        self.is_refused = False
        """Whether this rank's last proposal is still without a permit, after `PATIENCE` or more."""
        self._connection, self._state = connection, state
        self._seen: tuple[Callable[[], object], Permit] = object, Permit()
        """A weak reference to the client that has last read a permit, and that permit."""

    def is_open(self) -> bool:
        """Whether the launchers have permitted the crew's present members to go on in this store.

        It is False after a move, until the new store has a permit for them, and if the store does not answer.
        """
        (client, permit), digest = self._seen, digest_of(names_in(self._state.listed))
        if client() is self._connection.store and digest in permit.digests:
            return True
        with suppress(ConnectionBroken):
            return digest in self._permit().digests or self._needs_no_permit()
        return False

    def hold_back(self, proposal: CompareSet) -> str | None:
        """Wait until this proposal may be made, and return None. If the register changes first, return its reply.

        Raises:
            ConnectionBroken: The connection broke, or no permit came within `PATIENCE`.
        """
        state, epoch = self._state, parse_record(proposal.desired).epoch
        at, listed, proposed = barrier_of(state.record), names_in(state.listed), names_in(state.written[epoch])
        if (proposed == listed and self.is_open()) or self._needs_no_permit():
            return None
        spread, pause = _PER_RANK * len(proposed), _FIRST_PAUSE
        deadline = time.monotonic() + PATIENCE + 10 * spread
        while time.monotonic() < deadline:
            _apply(self._connection, Application(self._connection.prefix, at, epoch))
            time.sleep(pause + spread)
            pause = min(1.3 * pause, _LONGEST_PAUSE)
            if allows(self._permit(), at, listed, proposed):
                self.is_refused = False
                return None
            if (found := self._connection.read(proposal.key)) != proposal.expected:
                return proposal.expected if found is None else found  # as the compare-and-swap would answer
        self.is_refused = True
        raise ConnectionBroken

    def _needs_no_permit(self) -> bool:
        """Whether nothing shows yet that a launcher runs the store. A user's own server would never grant a permit."""
        return has_no_known_host() and not has_permits(self._connection)

    def _permit(self) -> Permit:
        with self._connection.within(""):
            permit = parsed(Permit, self._connection.read(PERMIT)) or Permit()
        self._seen = weakref.ref(self._connection.store), permit
        return permit


def _apply(connection: Connection, application: Application) -> None:
    with connection.within(""):
        connection.set(APPLICATION, json.dumps(application))


def announce(connection: Connection) -> None:
    """Tell the launchers that a rank has called `coxless.join`, which turns on the failover of the store."""
    _apply(connection, Application())


def has_permits(connection: Connection) -> bool:
    """Whether a membership change in this store needs a permit from the job's launchers.

    A rank that was started without such a launcher asks this, since it needs permits too.
    """
    with connection.within(""):
        return connection.read(PERMIT) is not None
