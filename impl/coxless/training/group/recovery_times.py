"""Logs how long each part of a recovery took, from the events of `DataParallel`."""

import logging
import time
from collections.abc import Mapping
from typing import Any

from coxless.events import happened
from coxless.training.group.crew_interface import IterationLike

logger = logging.getLogger(__name__)


class RecoveryTimes:
    """An observer that logs one event when the training can go on after a failure.

    A recovery begins when a step fails on any rank, or when the participants change. A new membership epoch alone
    begins none, since a `break` also causes one. The recovery ends when the participants have a process group, and all
    of them have the training state.
    """

    def __init__(self) -> None:
        self._last = time.monotonic()
        """The time of the last event."""
        self._iteration: IterationLike | None = None
        """The last iteration that was decided."""
        self._parts: dict[str, float] | None = None
        """The seconds spent so far in each phase of the recovery; None outside a recovery."""

    def __call__(self, name: str, iteration: IterationLike, details: Mapping[str, object]) -> None:
        """Observe the `DataParallel` event `name`, to time the phases of a recovery and log them when it ends.

        The time since the last event counts toward the phase that this one ends: detection, agreement, group
        (rendezvous) or state transfer. Receiving the training state from another rank is logged too.
        """
        now = time.monotonic()
        since, self._last = now - self._last, now
        if name == "failed":
            self._add("detection", since)
        elif name == "decided":
            if iteration.rejoined:  # a rank that joins has nothing to recover from
                self._parts = None
            elif self._parts is not None or self._is_disturbed(iteration, ready=bool(details.get("ready"))):
                self._add("agreement", since)
            self._iteration = iteration
        elif name in ("opened", "received", "shared") and self._parts is not None:
            self._add("group" if name == "opened" else "transfer", since)
            if name == "shared" or all(iteration.holders):
                self._end(iteration)
        if name == "received" and details["source"] != iteration.index:  # else this rank is the source
            _log_received(iteration, details)

    def _is_disturbed(self, iteration: IterationLike, *, ready: bool) -> bool:
        """Whether `iteration` begins a new membership epoch because of a fault.

        A `break` also begins a new epoch. So one counts as a fault only if the participants have changed, or if this
        rank had voted that its previous iteration succeeded (`ready`).
        """
        before = self._iteration
        if before is None or before.epoch == iteration.epoch:
            return False
        return ready or before.participants != iteration.participants

    def _add(self, part: str, seconds: float) -> None:
        parts = self._parts = self._parts or dict.fromkeys(("detection", "agreement", "group", "transfer"), 0.0)
        parts[part] += seconds

    def _end(self, iteration: IterationLike) -> None:
        assert self._parts is not None
        parts, self._parts = {name: round(seconds, 3) for name, seconds in self._parts.items()}, None
        total, number = round(sum(parts.values()), 3), iteration.number
        message = "recovered within %.1f s: %d ranks train in iteration %d"
        _log("recovered", iteration, message, total, len(iteration.participants), number, seconds=total, **parts)


def _log_received(iteration: IterationLike, details: Mapping[str, Any]) -> None:
    position, source = details["position"], iteration.participants[details["source"]].rank
    message, seconds = "got the state of position %s from rank %d", round(details["seconds"], 3)
    _log("state_received", iteration, message, position, source, position=position, source=source, seconds=seconds)


def _log(event: str, iteration: IterationLike, message: str, *arguments: object, **details: object) -> None:
    rank = iteration.participants[iteration.index].rank
    happened(event, logger, logging.INFO, message, *arguments, rank=rank, iteration=iteration.number, **details)
