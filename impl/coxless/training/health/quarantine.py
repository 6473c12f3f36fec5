"""The quarantine: how long a rank that has caused failures stays out of the crew."""

import logging
import math
import time
from contextlib import suppress
from typing import NamedTuple

from coxless.errors import PeerUnreachableError, StoreUnreachableError
from coxless.events import happened
from coxless.protocol.notes import Eviction
from coxless.runtime.config import Timing
from coxless.runtime.peers.links import INTERFACE
from coxless.training.health.evidence import Evidence
from coxless.training.health.link_watch import LinkWatch

logger = logging.getLogger(__name__)

WINDOW = 3600.0
"""After this many seconds without a quarantine, a rank starts with the shortest delay again."""
FIRST_CONNECTION = 3
"""A process that has never connected to a peer raises PeerUnreachableError once it is evicted this many times."""


def delay(earlier: int, timing: Timing) -> float:
    """Return the minimum seconds that an evicted rank stays out of the crew, after `earlier` recent evictions.

    With the default `timing` that is 1 s at first, doubling up to 5 minutes.
    """
    first, longest = timing.heartbeat_interval.total_seconds() / 5, 10 * timing.heartbeat_timeout.total_seconds()
    return min(longest, first * 2.0 ** min(earlier, 30))


class SumCadence(NamedTuple):
    """Predicts the global steps at which the loop body calls `trainer.sum`, which needs even a rank in quarantine."""

    last: int | None = None
    """The global step of the last sum; None if there was none."""
    period: int = 0
    """The greatest common divisor of the gaps between the sums so far; 0 after a single one."""

    def after(self, position: int) -> SumCadence:
        """Return this prediction of the steps that call `trainer.sum`, updated by a call at global step `position`."""
        return SumCadence(position, 0 if self.last is None else math.gcd(self.period, position - self.last))

    def expects(self, position: int) -> bool:
        """Predict whether the loop body calls `trainer.sum` at global step `position`, from the period of past calls.

        The result is False before the first call, and True for every step as long as only one step has had a call.
        """
        return self.last is not None and (position - self.last) % (self.period or 1) == 0


class Quarantine:
    """Keeps an evicted rank from rejoining until its delay is over and its probes pass."""

    def __init__(self, evidence: Evidence, watch: LinkWatch, timing: Timing) -> None:
        self._evidence, self._watch, self._timing = evidence, watch, timing
        self._earlier, self._released = 0, 0.0

    def serve(self, mark: Eviction, *, ever_connected: bool) -> None:
        """Block after this rank's eviction, until a back-off delay is over and its network probes of all members pass.

        It returns early if no other member is left.

        Args:
            mark: The record of the eviction.
            ever_connected: Whether this process has ever been in a process group with another rank.

        Raises:
            PeerUnreachableError: Only without `ever_connected`: at eviction number `FIRST_CONNECTION`, after a
                heartbeat timeout of waiting, or if the last probe has failed and no other member is left.
        """
        began, rank = time.monotonic(), self._evidence.me.rank
        earlier = self._earlier if began - self._released < WINDOW else 0
        self._earlier, seconds = earlier + 1, delay(earlier, self._timing)
        if not ever_connected and self._earlier >= FIRST_CONNECTION:
            raise cannot_connect(rank, mark.reason)
        message = "rank %d is in quarantine for %.3g s, and until it reaches the others: %s"
        happened(
            "quarantined", logger, logging.WARNING, message, rank, seconds, mark.reason,
            rank=rank, seconds=seconds, cause=mark.cause,
        )  # fmt: skip
        while not self._is_over(time.monotonic() - began >= seconds):
            if not ever_connected and time.monotonic() - began > self._timing.heartbeat_timeout.total_seconds():
                raise cannot_connect(rank, mark.reason)
            time.sleep(min(1.0, delay(0, self._timing)))
        if not ever_connected and self._watch.failed:
            raise cannot_connect(rank, mark.reason)
        self._released = time.monotonic()

    def _is_over(self, due: bool) -> bool:
        with suppress(StoreUnreachableError):
            if (living := self._evidence.living()) is None:
                return False
            if not any(each.member.rank != self._evidence.me.rank for each in living):
                return True
            if due:
                self._watch.probe(each.member for each in living)
                return not self._watch.failed
        return False


def cannot_connect(rank: int, reason: str) -> PeerUnreachableError:
    """Return the error for a rank that has never been able to connect to the others, with advice."""
    return PeerUnreachableError(
        f"rank {rank} cannot connect to the other ranks: {reason}. Check {INTERFACE} (NCCL_SOCKET_IFNAME with NCCL) "
        "and the firewall between the hosts; `coxless doctor` tests both"
    )
