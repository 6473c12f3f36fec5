"""Records when the ranks train and when the store is away, so that `coxless report` can account for the whole run."""

import math
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from coxless import events
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Launcher, Phase
from coxless.savepoints.vitals import Finding


def trains(state: Launcher) -> bool:
    """Whether all ranks here have resumed, and nothing holds or ends them."""
    runs = state.group.phase is GroupPhase.RUNNING and all(each.running for each in state.ranks)
    return runs and state.training.halt is None and not (state.rounds.held or state.leaving)


class Phases:
    """Writes nothing unless the run is recorded, and the script keeps savepoints."""

    def __init__(self, record: Callable[..., None] | None, clock: Callable[[], float]) -> None:
        self._record, self._clock = record, clock
        self._has_begun = self._trains = False

    def follow(self, state: Launcher) -> None:
        """Record what has changed. The caller holds a lock."""
        if self._record is None or state.ring.phase is Phase.UNPROTECTED:
            return
        if not self._has_begun:
            self._has_begun = True
            self._write("launcher_began")
            _recording.add(self)
        if trains(state) != self._trains:
            self._trains = not self._trains
            is_stopped = min(state.stop.since, state.rounds.urgent_at) < math.inf
            self._write("training_began" if self._trains else "training_stopped" if is_stopped else "training_paused")

    def close(self) -> None:
        """The launcher ends."""
        if self in _recording:
            _recording.remove(self)
            self._write("launcher_ended")

    def hear(self, event: str, details: Mapping[str, Any]) -> None:
        """Record an event of this process, if it is about the store."""
        if event == "store_away":
            self._write(event)
        elif event == "store_back":
            self._write(event, seconds=details["seconds"])

    def named(self, finding: Finding) -> None:
        """Record that the log has named a sick rank."""
        if self._has_begun:
            self._write("rank_named", finding=finding.kind, position=finding.position, reason=finding.text)

    def _write(self, event: str, **fields: object) -> None:
        assert self._record is not None
        self._record("savepoints", event=event, rank=None, e=round(1e9 * self._clock()), **fields)


_recording: weakref.WeakSet[Phases] = weakref.WeakSet()


def _hear(event: str, details: Mapping[str, Any]) -> None:
    for each in list(_recording):
        each.hear(event, details)


events.listeners.append(_hear)
