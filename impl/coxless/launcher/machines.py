"""What a launcher knows of the job's other machines while its ranks run, and tells the ranks and the user."""

import logging
import math
import time

from coxless.launcher.failover.service import Failover
from coxless.launcher.placement.nodes import Census
from coxless.runtime.moving import Whereabouts
from coxless.stores.connection import Connection

logger = logging.getLogger(__name__)

_AGAIN = 60.0
"""Seconds after which a job without a quorum says so again."""


class Machines:
    """The supervisor's thread calls `whereabouts`, and one thread at a time the other methods."""

    def __init__(self, nodes: int, ranks: int, timeout: float, failover: Failover | None) -> None:
        """Prepare to watch the launchers of a job, without reading the store yet.

        Args:
            nodes: The number of machines.
            ranks: The number of ranks on each.
            timeout: The seconds of silence after which a launcher counts as lost.
            failover: This launcher's part in moving the store; None if the store cannot move.
        """
        self.census = Census(nodes, timeout)
        self._nodes, self._ranks, self._failover = nodes, ranks, failover
        self._addresses: dict[str, None] = {}
        """Those that the store has had, in their order."""
        self._warned_at = -math.inf

    def look(self, connection: Connection) -> None:
        """Find out which launchers are alive, if that is due. Raises as `Census.look`."""
        self.census.look(connection, often=self._failover is not None and self._failover.is_host)
        if self._failover is not None:
            self._failover.permits.holders = self.census.holders

    def warn_without_a_quorum(self) -> None:
        """Log why the ranks of a job on the protocol cannot go on, if that is so."""
        failover, now = self._failover, time.monotonic()
        if failover and failover.has_ranks_on_the_protocol and failover.obstacle and now - self._warned_at > _AGAIN:
            self._warned_at = now
            message = "the job has no quorum, and its ranks wait with their state (--advance-timeout): %s"
            logger.warning(message, failover.obstacle)

    def whereabouts(self) -> Whereabouts:
        """Return where the store is, and which machines are lost."""
        failover, lost = self._failover, self.census.lost
        if failover is None:
            return Whereabouts(lost=lost, ranks=self._ranks)
        if (term := failover.voter.term) is None:  # a rank may join now, and has to follow a later move
            return Whereabouts((failover.store_of(None),), lost=lost, ranks=self._ranks)
        store = failover.store_of(term)
        self._addresses |= dict.fromkeys((term.endpoint, failover.store_of(None), store))
        if term.generation:  # the census would need another timeout in the new store
            present = {each.first_rank // each.ranks for each in term.voters if each.ranks}
            lost = tuple(node for node in range(self._nodes) if node not in present)
        obstacle = failover.obstacle or str(failover.voter.dismissal or "")
        return Whereabouts((*self._addresses, store), (term.host, term.job), lost, self._ranks, obstacle)
