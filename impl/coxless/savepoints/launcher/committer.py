"""The launcher's place in the crew. It votes for the ranks of its machine, once for each savepoint."""

import json
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta

from coxless.errors import CoxlessError
from coxless.metrics.counts import COUNTS
from coxless.runtime.config import Timing, World
from coxless.runtime.crew import Crew
from coxless.runtime.run_identity import wanted_run
from coxless.stores.connect import connect
from coxless.stores.torch_stores import close_store

STATUS = "savepoints"
"""The name under which the launcher publishes what `coxless status` shows."""
PUBLISH_EVERY = 0.5
"""Seconds."""
_TIMING = Timing(
    heartbeat_interval=timedelta(seconds=1),
    heartbeat_timeout=timedelta(seconds=6),
    patience=timedelta(milliseconds=250),
    join_timeout=timedelta(seconds=6),
    timeout=timedelta(seconds=10),
)
"""A restart waits for the decision, so a store that is away may not hold it up for long."""


class Committer:
    """One thread uses it. After an error it joins anew."""

    def __init__(self, store: str, run_id: str) -> None:
        self._store, self._run_id = store, run_id
        self._crew: Crew | None = None
        self._status: Mapping[str, object] = {}

    def join(self) -> Crew:
        """Take part, unless it does. Raises CoxlessError."""
        if self._crew is None:
            COUNTS.of_savepoints = True
            store = connect(self._store, timeout=_TIMING.timeout)
            try:
                self._crew = Crew(store, World(0, 1, 1), _TIMING, run=wanted_run(self._run_id), of_hosts=True)
                self._crew.advance()
            except BaseException:
                self._leave()
                close_store(store)
                raise
        return self._crew

    def commit(self, vote: bool) -> bool:
        """Make one iteration, and return whether the savepoint counts. Raises CoxlessError: then it does not."""
        crew = self.join()
        if not vote:
            crew.expect_no_update()
        try:
            iteration = crew.advance(vote, holds=True)
        except CoxlessError:
            self._leave()
            raise
        return vote and iteration.committed and not iteration.rejoined

    def publish(self, status: Mapping[str, object]) -> None:
        """Leave this for `coxless status`, in the background."""
        self._status = status
        if self._crew is not None:  # the member tells it from what an earlier job of this name has left
            self._crew.publish(STATUS, json.dumps({"member": str(self._crew.member), "ended": False, **status}))

    def close(self) -> None:
        """Publish that the job has ended, and leave the crew."""
        self.publish({**self._status, "ended": True})
        self._leave()

    def _leave(self) -> None:
        crew, self._crew = self._crew, None
        if crew is not None:
            with suppress(CoxlessError):
                crew.leave()
                close_store(crew.store)
