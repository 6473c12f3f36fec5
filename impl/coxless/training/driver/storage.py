"""Where the state goes to disk: the user's checkpoints, and the launcher's rescue folder."""

from __future__ import annotations

import logging
import os
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from coxless.protocol.variables import path_variable
from coxless.runtime.config import RESCUE
from coxless.stores.torch_stores import address, base_of
from coxless.training.group.crew_interface import CrewLike
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import pack, unpack

logger = logging.getLogger(__name__)

_named: Counter[str] = Counter()


class Storage:
    """Saves and finds states. A save that fails is logged, and ends nothing."""

    def __init__(self, state: TrainingState, saver: Saver | None, crew: CrewLike) -> None:
        self._state = state
        self.saver = saver
        rescue = path_variable(RESCUE, os.environ)
        self._rescue = Checkpoints(Path(rescue, _name_of(crew)), keep=1) if rescue else None

    def save(self, state: Callable[[], Mapping[str, Any]], *, wait: bool = True) -> None:
        """Write a checkpoint now, if there is a folder for them."""
        if self.saver is not None:
            self.saver.copy(self._state.position, state, self._state.structure().fixed)
            self.saver.write()
            if wait:
                self.saver.finish()

    def rescue(self, state: Callable[[], Mapping[str, Any]], *, final: bool) -> None:
        """Save a state whose holders may all end now.

        final: it is that after a call. Such a state is no checkpoint: the script may have changed it before a `break`,
        and a later run that is to train on must not find its loop ended.
        """
        if self.saver is not None and not final:
            self.save(state)
        elif self._rescue is not None:
            try:
                self._rescue.write(unpack(*pack(state())), self._state.structure().fixed)
            except Exception as error:  # noqa: BLE001  (it must not hide the error that ends the script)
                logger.warning("the state cannot be saved to %s: %s", self._rescue.folder, error)

    def furthest(self, beyond: int) -> dict[str, Any] | None:
        """The furthest state on disk after a position. Raises what `Checkpoints.furthest` does."""
        folders = [each for each in (self._rescue, self.saver and self.saver.checkpoints) if each]
        found = [folder.furthest(self._state.structure().fixed, beyond=beyond) for folder in folders]
        best = max(filter(None, found), key=lambda state: state["position"], default=None)
        if best is not None and self.saver is not None and best is found[-1]:
            self.saver.loaded(best["position"])
        return best


def _name_of(crew: CrewLike) -> str:
    """Tells the crews of one script apart, and is the same in each of its processes."""
    name = f"{crew.run_id} {address(crew.store)} {getattr(base_of(crew.store), 'path', '')}"
    _named[name] += 1
    return f"{zlib.crc32(name.encode()):08x}-{_named[name]}"
