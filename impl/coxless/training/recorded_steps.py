"""Records the timing of each training step in the run's recording: who waited for whom, and what recovery took.

With COXLESS_TRACE=FOLDER, `DataParallel` writes one file more for each process, `training….jsonl`. `coxless report`
shows these times. The driver adds the events of the training state machine, which `coxless validate` checks.
"""

import logging
import weakref
from collections.abc import Mapping
from typing import Any

from coxless.errors import CoxlessError
from coxless.runtime.recording import Recorder, now, recorder_from_env
from coxless.training.group.crew_interface import IterationLike

logger = logging.getLogger(__name__)

LASTING = ("averaged", "opened", "shared")
"""The events of `DataParallel` that have a duration."""


class RecordedSteps:
    """An observer of `DataParallel` that writes down when each part of a step began and ended."""

    def __init__(self) -> None:
        self.recorder: Recorder | None = None
        """The recording's file, opened at the first event; None if nothing is recorded."""
        self._begun = False
        self._sent = (0, 0)
        """The iteration of the last gradient bucket that was sent, and the time of that."""

    def __call__(self, name: str, iteration: IterationLike, details: Mapping[str, Any]) -> None:
        """Write the event `name` of `DataParallel` to the trace recording, if it is a failure or has a duration."""
        if not self._begun:
            self._begun = True
            self._begin(iteration.participants[iteration.index].rank)
        if self.recorder is None:
            return
        ended = now()
        if name == "bucket":
            self._sent = (iteration.number, ended)
        elif name == "failed":  # the all-reduce may have waited for a rank that was gone
            began = self._sent[1] if self._sent[0] == iteration.number else ended
            self.recorder.write(name, k=iteration.number, b=began, e=ended, reason=details["reason"])
        elif name in LASTING:
            began = ended - int(details["seconds"] * 1e9)
            self.recorder.write(name, k=iteration.number, b=began, e=ended)

    def awaited(self, number: int, ranks: frozenset[int], began: int) -> None:
        """Record a wait in iteration `number` for `ranks` to restart, from `began` (`time.monotonic_ns`) until now."""
        if self.recorder is not None:
            self.recorder.write("awaited", k=number, ranks=sorted(ranks), b=began, e=now())

    def _begin(self, rank: int) -> None:
        try:
            self.recorder = recorder_from_env(f"training{rank}")
        except CoxlessError as error:  # the crew could record a moment ago: this must not stop the training
            logger.warning("the steps of the training are not recorded: %s", error)
        if self.recorder is not None:
            weakref.finalize(self, self.recorder.close)
