"""Polls the store for the thread that aborts NCCL, while the training thread is stuck in its loop body."""

import threading
import time
import weakref
from typing import Any

from coxless._internal.reasons import death_of
from coxless.errors import CoxlessError
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.runtime.failure_detector import FailureDetector
from coxless.runtime.peers.reports import report_on
from coxless.runtime.progress_check import moved_on
from coxless.runtime.run_identity import prefix_of
from coxless.stores.connection import REPLY_LIMIT, Connection, LazyConnection, quiet_connection


class Lookout:
    """Polls the store for a dead rank or a failed iteration, for the thread that aborts NCCL (`Sentinel`).

    Unlike `Crew.trouble`, it uses a connection of its own, and sends no heartbeats.
    """

    def __init__(self, crew: Any) -> None:
        """Prepare to poll the store of `crew` for faults. The first call of `trouble` opens the connection."""
        self._crew = proxy = weakref.proxy(crew)  # finalizers refer to this object
        self._connection = LazyConnection(lambda: quiet_connection(proxy.store, prefix_of(proxy.run_id)), REPLY_LIMIT)
        self._detector = FailureDetector(timeout=crew.timing.heartbeat_timeout.total_seconds(), longest_gap=REPLY_LIMIT)
        self._lock = threading.Lock()  # the previous group's sentinel may still be polling

    def trouble(self) -> str | None:
        """Poll the store once, and return why the present iteration cannot complete.

        Return None if no fault shows, or if the store does not answer. Each rank reads only the heartbeat of the next
        participant in a ring. It learns of other deaths when the rank that finds one votes against the step.
        """
        with self._lock:
            try:
                return self._ask(self._connection.get(), self._crew.iteration)
            except CoxlessError, ConnectionBroken, ReferenceError:
                self._detector.pause()
                return None

    def close(self) -> None:
        """Close this object's own connection to the store, if it was opened."""
        self._connection.close()

    def _ask(self, connection: Connection, iteration: Any) -> str | None:
        if reason := moved_on(connection, iteration):
            return reason
        # Each rank watches the next one. A rank that finds it dead votes no, and the others see that vote.
        members = iteration.participants
        member = members[(iteration.index + 1) % len(members)]
        self._detector.forget_all_but({member})
        heartbeat = connection.read(keys.heartbeat(member))
        gone = self._detector.observe(member, heartbeat, time.monotonic())
        return death_of(member.rank) if gone or report_on(connection, member, heartbeat) else None
