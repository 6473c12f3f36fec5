"""Where the state goes to disk: the user's checkpoints, and the launcher's rescue folder."""

from __future__ import annotations

import logging
import os
import shutil
import time
import weakref
import zlib
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from coxless._internal.trees.packing import pack, unpack
from coxless.errors import CheckpointError, CoxlessError
from coxless.protocol.text import printable
from coxless.protocol.variables import path_variable
from coxless.runtime.config import RESCUE, Settings
from coxless.stores.objects import Url
from coxless.stores.torch_stores import address, base_of
from coxless.training.driver.unsaved import UnsavedMarks
from coxless.training.group.crew_interface import CrewLike
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.mount import SLICE, Mount, suspect_of
from coxless.training.restart.places import OutageError
from coxless.training.restart.saver import GRACE, Saver
from coxless.training.restart.set_up import SetUp
from coxless.training.state.training_state import TrainingState

logger = logging.getLogger(__name__)

_named: Counter[str] = Counter()


class Storage:
    """Saves and finds states. A save that fails is logged, and ends nothing. No call waits for ever for a folder."""

    def __init__(self, state: TrainingState, saver: Saver | None, crew: CrewLike) -> None:
        self._state = state
        self.saver = saver
        self.set_up = SetUp(state, crew.run_id)
        rescue = path_variable(RESCUE, os.environ)
        self._rescue = Checkpoints(Path(rescue, _name_of(crew)), keep=1) if rescue else None
        self._unsaved = None if self._rescue is None else UnsavedMarks(Path(str(self._rescue.folder)))
        weak = weakref.ref(crew)  # a write that hangs keeps the saver, which must not keep the crew's connection open
        # Waiting for a disk is bounded, and no hang of the loop for which the others should evict this rank.
        self._waiting: Callable[[], object] = lambda: getattr(weak(), "send_heartbeat", lambda: None)()
        if saver is not None:
            saver.report, saver.waiting = lambda trouble: _publish(weak(), trouble), self._waiting
            if self._unsaved is not None and not isinstance(saver.checkpoints.folder, Url):  # a URL has to list it
                saver.on_written = self._unsaved.withdraw  # a write that hung can complete while the process ends
            if Settings().checkpoint_policy() != (None, None, None):
                logger.warning("DataParallel ignores the --checkpoint-* flags: use its arguments `every` and `keep`")

    def save(self, state: Callable[[], Mapping[str, Any]], *, wait: bool = True) -> None:
        """Write a checkpoint now, if there is a folder for them. If that is known to fail, rescue the state."""
        if self.saver is not None:
            self.saver.copy(self._state.position, state, self._state.structure().fixed)
            self.saver.write()
            if isinstance(self.saver.checkpoints.folder, Url):
                self._await_upload(self.saver, state)
            elif wait or self.saver.mount.trouble():  # then `finish` returns at once
                self._keep_unless(self.saver.finish(), state)

    def _await_upload(self, saver: Saver, state: Callable[[], Mapping[str, Any]]) -> None:
        """Rescue the state meanwhile: the grace period may end first."""
        rescue, position = self._rescue, self._state.position
        if rescue is None or not self._write(rescue, state):
            self._keep_unless(saver.finish(), state)
            return
        assert isinstance(rescue.folder, Path) and self._unsaved is not None
        with suppress(OSError):
            self._unsaved.add(position)
        if not saver.finish():
            logger.error("the state of position %d is saved in %s instead", position, printable(str(rescue.folder)))
            return
        with suppress(OSError, CheckpointError):
            if position in saver.mount.call(saver.checkpoints.positions, grace=0.0, waiting=self._waiting):
                for each in list(rescue.folder.glob(f"position-{position:09d}[.-]*")):
                    shutil.rmtree(each, ignore_errors=True) if each.is_dir() else each.unlink(missing_ok=True)
                self._unsaved.withdraw()

    def _keep_unless(self, saved: bool, state: Callable[[], Mapping[str, Any]]) -> None:
        """Put a state that the user's folder lacks into the rescue folder, and have the launcher keep that."""
        if (rescue := self._rescue) is None or self._unsaved is None:
            return
        if saved:
            self._unsaved.withdraw()
            return
        with suppress(OSError):
            self._unsaved.add(self._state.position)
            if self._write(rescue, state):
                folder = printable(str(rescue.folder))
                logger.error("the state of position %d is saved in %s instead", self._state.position, folder)

    def recheck_unsaved(self) -> None:
        """Withdraw the marks if the folder now has a sound checkpoint as new. Another machine may have written it."""
        if self._unsaved is None or (saver := self.saver) is None or saver.mount.trouble():
            return
        with suppress(OSError, ValueError, CoxlessError):
            marked = self._unsaved.positions()
            if marked and self._read(saver.checkpoints, saver.mount, 0.0, marked[-1] - 1) is not None:
                self._unsaved.withdraw(marked[-1])

    def rescue(self, state: Callable[[], Mapping[str, Any]], *, final: bool) -> None:
        """Save a state whose holders may all end now. Several ranks may do that at once.

        final: it is that after a call. Such a state is no checkpoint: the script may have changed it before a `break`,
        and a later run that is to train on must not find its loop ended.
        """
        if self.saver is not None and not final:
            self.save(state)
        elif self._rescue is not None:
            self._write(self._rescue, state)

    def _write(self, folder: Checkpoints, state: Callable[[], Mapping[str, Any]]) -> bool:
        try:
            write = partial(folder.write, unpack(*pack(self.set_up.beside(state()))), self._state.structure().fixed)
            Mount(folder.folder).call(write, grace=GRACE, waiting=self._waiting)
        except Exception as error:  # noqa: BLE001  (it must not hide the error that ends the script)
            logger.warning("the state cannot be saved to %s: %s", folder.folder, error)
            return False
        return True

    def furthest(self, beyond: int) -> dict[str, Any] | None:
        """The furthest state on disk after a position.

        Raises what `Checkpoints.furthest` does, and CheckpointError for a folder that hangs or has a long outage.
        """
        rescue, saver = self._rescue, self.saver
        rescued = None if rescue is None else self._read(rescue, Mount(rescue.folder), GRACE, beyond)
        saved = None if saver is None else self._read(saver.checkpoints, saver.mount, saver.grace, beyond)
        best = max(filter(None, (rescued, saved)), key=lambda state: state["position"], default=None)
        if best is not None and saver is not None and best is saved:
            saver.loaded(best["position"])
        return best

    def _read(self, folder: Checkpoints, mount: Mount, grace: float, beyond: int) -> dict[str, Any] | None:
        read = partial(folder.furthest, self._state.structure().fixed, beyond=beyond)
        deadline = time.monotonic() + grace
        try:
            while time.monotonic() < deadline:
                with suppress(OutageError):
                    return mount.call(read, grace=grace, waiting=self._waiting)
                self._waiting()
                time.sleep(SLICE)
            return mount.call(read, grace=grace, waiting=self._waiting)
        except (TimeoutError, OutageError) as error:
            raise CheckpointError(
                f"{error}. No rank holds the state, so the training cannot go on without knowing what is saved there. "
                f"Check the {suspect_of(folder.folder)}, and start the job again"
            ) from None


def _publish(crew: Any, trouble: str) -> None:
    """Tell `coxless status`. An empty text also replaces what an earlier process of this rank has left."""
    iteration = None if crew is None else crew.iteration
    if iteration is not None:
        rank = iteration.participants[iteration.index].rank
        crew.publish(f"training_storage_of_rank_{rank}", trouble[:500].encode("ascii", "backslashreplace").decode())


def _name_of(crew: CrewLike) -> str:
    """Tells the crews of one script apart, and is the same in each of its processes."""
    name = f"{crew.run_id} {address(crew.store)} {getattr(base_of(crew.store), 'path', '')}"
    _named[name] += 1
    return f"{zlib.crc32(name.encode()):08x}-{_named[name]}"
