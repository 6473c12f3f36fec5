"""Keeps a launcher's crew to its term, where the store can move. See `launcher.failover`."""

import json
import logging
import math
import time
from typing import TYPE_CHECKING

import xxhash

from coxless.errors import CoxlessError, SupersededError
from coxless.launcher.failover.terms import PEER_KEY, JobView, Roster, StoreMovedError, Term
from coxless.runtime.iteration import Iteration
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.lifecycle.events import QuorumLost
from coxless.stores.connection import Connection

if TYPE_CHECKING:  # a job on one machine does not load it
    from coxless.launcher.failover.service import Failover

logger = logging.getLogger(__name__)

_APPLICANTS = 3
"""The first so many members apply for the crew's term, and so does the host."""
_AGAIN = 60.0
"""Seconds after which a job without a quorum says so again."""


class NoQuorumError(CoxlessError):
    """The job has waited in vain for a term."""


class Mandate:
    """The crew's thread uses it, for one store."""

    def __init__(self, launcher: Driver, failover: Failover) -> None:
        term = failover.voter.term
        self.store = failover.store_of(term)
        self.is_voter = term is not None and failover.voter.me.member in term.members
        self._launcher, self._failover, self._server = launcher, failover, term and term.server
        self._roster, self._nonces = Roster(), tuple[str, ...]()
        self._told_at = -math.inf
        self._recorded: Term | None = None
        ranks, voter = launcher.job.ranks, failover.voter
        voter.me = voter.me._replace(first_rank=ranks.start, ranks=len(ranks))
        self.update()

    def refuse_replaced(self) -> None:
        """Raises SupersededError if another voter runs this launcher's ranks."""
        term, first = self._failover.voter.term, self._launcher.job.ranks.start
        if term and not self.is_voter and any(each.ranks and each.first_rank == first for each in term.voters):
            raise SupersededError(f"another launcher runs rank {first}")

    def introduce(self, connection: Connection, nonce: str) -> None:
        """Leave this launcher's address for the host, before the crew can list it."""
        me = self._failover.voter.me = self._failover.voter.me._replace(nonce=nonce)
        with connection.within(""):
            connection.set(PEER_KEY.format(nonce), json.dumps(me))
        connection.ping()

    def enter(self, iteration: Iteration, generation: str) -> None:
        """The crew has begun this iteration."""
        nonces = tuple(each.nonce for each in iteration.participants)
        digest = xxhash.xxh3_64_hexdigest(" ".join(nonces).encode())
        self._roster = Roster(digest, generation, iteration.number)
        self._nonces = nonces if iteration.index < _APPLICANTS or self._failover.is_host else ()
        self.update()

    def update(self) -> None:
        """Tell the failover what this launcher knows of the job."""
        state, failover = self._launcher.state, self._failover
        has_trained, limits = state.ring.start is not None, state.config.limits
        owner = state.ring.past.job * (has_trained and failover.voter.witness is not None)
        roster = self._roster._replace(least=limits.least, owner=owner)
        had_trained, failover.has_trained = failover.has_trained, has_trained
        before = failover.job_view
        failover.job_view = JobView(roster, self._nonces, self._server, state.ring.past.identity, has_trained)
        is_news = has_trained != had_trained  # until the store has it, a launcher of an earlier job calls this one
        if is_news or before is None or (before.roster.digest, before.roster.owner) != (roster.digest, owner):
            failover.wake()

    def check(self) -> None:
        """Raises StoreMovedError, or CoxlessError if the job is over for this launcher."""
        voter = self._failover.voter
        if voter.dismissal is not None:
            raise voter.dismissal
        if self._failover.is_displaced:
            raise CoxlessError("this launcher has its node rank from another store than the job's")
        if (term := voter.term) is not None and term.server != self._server:
            if self._server is not None or term.generation:
                raise StoreMovedError
            self._server = term.server  # the host had not published its first term yet
            self.update()

    def is_granted(self, patience: float = 0.0) -> bool:
        """Whether the crew may commit. patience: seconds to wait for that. Raises as `check`."""
        voter = self._failover.voter
        with voter.changed:
            granted = voter.changed.wait_for(lambda: voter.term is None or self._is_admitted(voter.term), patience)
            term = voter.term
        self.check()
        if granted and term is not None and term is not self._recorded:
            self._recorded, crew = term, [each.nonce for each in term.voters if each.nonce]
            self._launcher.journal("term", job=term.job, position=term.position, host=term.host, crew=crew)
        self._told_at = -math.inf if granted else self._told_at
        return granted

    def _is_admitted(self, term: Term) -> bool:
        return term.admits(self._roster) and term.lists([self._failover.voter.me.nonce])

    def explain(self, left: float) -> None:
        """If the job has no quorum, save the state and say so. Raises NoQuorumError when no time (s) is left."""
        if not (obstacle := self._failover.obstacle):
            return
        if left <= 0:
            raise NoQuorumError(f"the job has no quorum: {obstacle}")
        if time.monotonic() - self._told_at >= _AGAIN:
            self._told_at = time.monotonic()
            logger.warning("the job has no quorum, and waits for up to %.0f s (--advance-timeout): %s", left, obstacle)
            self._launcher.dispatch(QuorumLost())
