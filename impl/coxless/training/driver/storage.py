"""Where the state goes to disk: the user's checkpoints, and the launcher's rescue folder."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping
from typing import Any

from coxless.runtime.config import RESCUE
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from coxless.training.state.training_state import TrainingState

logger = logging.getLogger(__name__)


class Storage:
    """Saves and finds states. A save that fails is logged, and ends nothing."""

    def __init__(self, state: TrainingState, saver: Saver | None) -> None:
        self._state = state
        self.saver = saver
        self._rescue = Checkpoints(os.environ[RESCUE], keep=1) if os.environ.get(RESCUE) else None

    def save(self, state: Callable[[], Mapping[str, Any]], *, wait: bool = True) -> None:
        """Write a checkpoint now, if there is a folder for them."""
        if self.saver is not None:
            self._write(self.saver, state, wait=wait)

    def rescue(self, state: Callable[[], Mapping[str, Any]], *, final: bool) -> None:
        """Save a state whose holders may all end now.

        final: it is that after a call. Such a state is no checkpoint: the script may have changed it before a `break`,
        and a later run that is to train on must not find its loop ended.
        """
        if self.saver is not None and not final:
            self.save(state)
        elif self._rescue is not None:
            self._write(Saver(self._rescue, 1, patience=0), state, wait=True)

    def _write(self, saver: Saver, state: Callable[[], Mapping[str, Any]], *, wait: bool) -> None:
        saver.copy(self._state.position, state, self._state.structure().fixed)
        saver.write()
        if wait:
            saver.finish()

    def furthest(self, beyond: int) -> dict[str, Any] | None:
        """The furthest state on disk after a position. Raises what `Checkpoints.furthest` does."""
        folders = [each for each in (self._rescue, self.saver and self.saver.checkpoints) if each]
        found = [folder.furthest(self._state.structure().fixed, beyond=beyond) for folder in folders]
        best = max(filter(None, found), key=lambda state: state["position"], default=None)
        if best is not None and self.saver is not None and best is found[-1]:
            self.saver.loaded(best["position"])
        return best
