"""Saves and loads the training state on disk: in the user's checkpoint folder, or in the rescue folder.

The launcher, `coxless run`, provides the rescue folder, for a state that would be lost otherwise.
"""

import hashlib
import logging
import math
import os
import shutil
import tempfile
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
from coxless.runtime import reprieve
from coxless.runtime.config import RESCUE, Settings
from coxless.runtime.moving import lasting_address
from coxless.storage.objects import Url
from coxless.storage.ownership import Stage
from coxless.stores.torch_stores import base_of
from coxless.training.driver.unsaved import UnsavedMarks, make_private
from coxless.training.group.crew_interface import CrewLike
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.lease import is_cut_off, job_of
from coxless.training.restart.mount import SLICE, Mount, suspect_of
from coxless.training.restart.places import OutageError
from coxless.training.restart.saver import GRACE, Copy, Saver
from coxless.training.restart.set_up import SetUp
from coxless.training.restart.termination import Terminated, Termination
from coxless.training.state.structure import Words
from coxless.training.state.training_state import TrainingState
from coxless.training.state.transfer import digest_of

logger = logging.getLogger(__name__)

_named: Counter[str] = Counter()


class Storage:
    """One rank's checkpoints and emergency saves. A failed save never ends the training, and each wait is bounded.

    The job exits with 0 only if the checkpoint folder has confirmed the last checkpoint: see `close`.
    """

    _shares_rescue_folder = False
    """Whether all ranks with the same `_identity_of` write to the folder of `set_aside`, and not only the first."""

    def __init__(
        self, state: TrainingState, saver: Saver | None, crew: CrewLike, termination: Termination | None = None
    ) -> None:
        self._state = state
        self.saver = saver
        self.set_up = SetUp(state, crew.run_id)
        self.termination = termination = termination or Termination()
        self._belong_to(crew)
        self._kept: int | None = None
        """The global step of the state that was written to `_refuge`."""
        self._is_marked = self._has_ended = False
        self._crew = weak = weakref.ref(crew)  # weak, so that a hung write does not keep the crew's connection open
        # A wait for the disk is bounded, so send heartbeats meanwhile: the others must not evict this rank as hung.
        self._waiting: Callable[[], object] = lambda: None if (own := weak()) is None else own.send_heartbeat()
        if saver is not None:
            saver.report, saver.waiting = lambda trouble: _publish(weak(), trouble), self._waiting
            saver.checkpoints.lease.stage = lambda: _stage_of(weak(), termination)
            if Settings().checkpoint_policy() != (None, None, None):
                logger.warning("DataParallel ignores the --checkpoint-* flags: use its arguments `every` and `keep`")

    def _belong_to(self, crew: CrewLike) -> None:
        """Set the attributes that depend on the crew's run id, such as the rescue folder."""
        self.set_up.run = crew.run_id
        rescue = path_variable(RESCUE, os.environ)
        self._rescue = self._folder_at(Path(rescue, _name_of(crew))) if rescue else None
        self._unsaved = None if self._rescue is None else UnsavedMarks(Path(str(self._rescue.path)))
        self._refuge = self._rescue
        """The rescue folder for a final state that could not be saved. Without a launcher it is created on demand."""
        if self.saver is not None and self._unsaved is not None:
            self.saver.on_written = self._unsaved.withdraw  # a write that hung can complete while the process ends

    def _folder_at(self, path: Path | str) -> Checkpoints:
        """Return the `Checkpoints` that read and write this rank's state in the rescue folder `path`."""
        return Checkpoints(path, keep=1)

    def join(self, *, begins: bool) -> None:
        """Set this rank's job and its index among the participants, for the lease that guards the checkpoint folder.

        `begins` means that no rank has the training state yet. This then also waits until no other job uses the
        checkpoint folder, and may raise: see `Saver.open`.
        """
        if (crew := self._crew()) is not None and crew.run_id != self.set_up.run:  # the crew has moved to another run
            self._belong_to(crew)
        if self.saver is not None:
            self.saver.join(job_of(self._crew()), begins=begins)
            if begins:
                self.saver.open(self._wait_unless_stopped)

    def _wait_unless_stopped(self) -> None:
        if self.termination.asked:
            raise Terminated
        self._waiting()

    def save(self, state: Callable[[], Mapping[str, Any]], *, wait: bool = True) -> None:
        """Write the result of `state` as a checkpoint that may be the job's last; on failure, to a fallback folder.

        That is the launcher's rescue folder, or a temporary one. Does nothing without a checkpoint folder. If `wait` is
        false, a local checkpoint folder is written in the background.
        """
        if (saver := self.saver) is None:
            return
        position, self._kept = self._state.position, None
        saver.copy(position, state, self._state.structure().fixed)
        if isinstance(saver.checkpoints.path, Url):
            saver.write_last(position)
            self._await_upload(saver, state)
        elif wait or saver.mount.trouble():  # then `finish` returns at once
            saver.write_last(position)
            self._settle(saver.finish(), state)
        else:
            saver.write_last(position, lambda copy: self._keep(position, partial(_write_copy, copy, lambda: None)))

    def save_together(self, state: Callable[[], Mapping[str, Any]], *, wait: bool = True) -> None:
        """Write the result of `state` as a checkpoint that may be the job's last; on failure, to a fallback folder.

        All ranks of a sharded replica have to call it at the same point. Without sharding it equals `save`.
        """
        self.save(state, wait=wait)

    def finish(self) -> None:
        """Wait for the write of a checkpoint that may be the job's last, for as long as it makes progress."""
        if self.saver is not None and self.saver.unsaved_position is not None:
            self.saver.finish()

    def has(self, position: int) -> bool:
        """Return whether the checkpoint folder is known to have a checkpoint of global step `position` or later."""
        return (self._newest() or -1) >= position

    def _newest(self) -> int | None:
        if (saver := self.saver) is not None:
            with suppress(OSError, CheckpointError):
                return max(saver.mount.call(saver.checkpoints.positions, grace=0.0, waiting=self._waiting), default=0)
        return None

    def is_cut_off(self) -> bool:
        """Whether this host is cut off from the job, as without a quorum: others may now own the checkpoint folder."""
        return is_cut_off(self._crew())

    def _await_upload(self, saver: Saver, state: Callable[[], Mapping[str, Any]]) -> None:
        """Wait for the upload of the last checkpoint, and meanwhile write `state()` to the launcher's rescue folder.

        The process may be killed before the upload ends. After a successful upload, the rescued file is deleted.
        """
        rescue, position = self._rescue, self._state.position
        if rescue is None or not self._write(rescue, state):
            self._settle(saver.finish(), state)
            return
        self._mark(position)
        self._kept = position
        self._settle(saver.finish(), state)
        if saver.unsaved_position is None:
            with suppress(OSError):
                Path(str(rescue.path), f"position-{position:09d}.pt").unlink()

    def _settle(self, saved: bool, state: Callable[[], Mapping[str, Any]]) -> None:
        if not saved:
            self._keep(self._state.position, partial(self._write, state=state))
        elif self._unsaved is not None:
            self._unsaved.withdraw()

    def _keep(self, position: int, write: Callable[[Checkpoints], bool]) -> None:
        """Save the state in a fallback folder, since the last checkpoint, of global step `position`, has failed.

        That is the launcher's rescue folder, where it also leaves a marker file, or else a temporary folder. `write`
        saves the state in the folder that it gets, and returns whether that succeeded. An OSError is ignored.
        """
        assert self.saver is not None
        logger.error(
            "the LAST checkpoint, of position %d, is NOT saved in %s: %s. A job that starts from there loses the "
            "updates after its newest checkpoint",
            *(position, printable(str(self.saver.checkpoints.path)), self.saver.reason),
        )
        self._mark(position)
        with suppress(OSError):
            self._refuge = self._refuge or self._folder_at(tempfile.mkdtemp(prefix="coxless-rescue-"))
            if self._kept == position or write(self._refuge):
                self._kept, folder = position, printable(str(self._refuge.path))
                logger.error("the state of position %d is saved in %s instead", position, folder)

    def _mark(self, position: int) -> None:
        self._is_marked = False
        if self._unsaved is not None:
            with suppress(OSError):
                self._unsaved.add(position)
                self._is_marked = True

    def close(self, *, clean: bool) -> None:
        """Release the checkpoint folder's lease as this rank leaves the crew.

        If the script ends without an error (`clean`), first retry a last checkpoint that has failed.

        Raises:
            CheckpointError: The retry has failed, and there is no marker file by which a launcher would fail the job.
        """
        if (saver := self.saver) is None:
            return
        saver.checkpoints.lease.stage = lambda: Stage.STOPPING  # a write may outlast the crew
        try:
            if clean and saver.unsaved_position is not None and not saver.finish():
                self._complete(saver)
            if self._kept is not None and self._unsaved is not None and saver.has_written(self._kept):
                self._unsaved.withdraw(self._kept)  # a write that hung may have ended just before the marker was made
        finally:
            saver.close(ended=self._has_ended)

    def _complete(self, saver: Saver) -> None:
        position, crew = saver.unsaved_position, self._crew()
        if position is None:
            return
        if self._kept != position:
            copy = saver.last
            self._keep(position, lambda folder: copy is not None and _write_copy(copy, self._waiting, folder))
        if saver.retry(GRACE if crew is None else crew.timing.timeout.total_seconds(), lambda: self.termination.asked):
            logger.warning("the last checkpoint, of position %d, is saved after all", position)
            if self._refuge is not None and self._refuge is not self._rescue:
                shutil.rmtree(str(self._refuge.path), ignore_errors=True)
        elif not self._is_marked:
            way_out = "Run the command again to repeat the updates after its newest checkpoint"
            if self._refuge is not None and self._kept == position:
                way_out = f"The state is in {self._refuge.path}: move its file to a checkpoint folder"
            raise CheckpointError(
                printable(
                    f"the training has ended, but {saver.checkpoints.path} has not confirmed its last checkpoint, "
                    f"of position {position}: {saver.reason}. {way_out}"
                )
            )

    def recheck_unsaved(self) -> None:
        """At the job's end, delete outdated marker files that tell the launcher of unsaved checkpoints.

        They are outdated if the checkpoint folder has a valid checkpoint that is at least as new as all of them. After
        this call, `close` also deletes dead ranks' leases on that folder.
        """
        self._has_ended = True
        if self._unsaved is None or (saver := self.saver) is None or saver.mount.trouble():
            return
        with suppress(OSError, ValueError, CoxlessError):
            marked = self._unsaved.positions()
            if marked and self._read(saver.checkpoints, saver.mount, 0.0, marked[-1] - 1) is not None:
                self._unsaved.withdraw(marked[-1])

    def save_if_missing(self, position: int, kept: Callable[[], Mapping[str, Any] | None]) -> None:
        """Write the checkpoint of global step `position` if the folder has none that new, as its writer may have died.

        `kept` returns the state to write; if it returns None, there is only a warning. Does nothing if this rank wrote
        the checkpoints in its last step, if it has one that it could not save, or if the folder cannot be listed.
        """
        if (
            (saver := self.saver) is None
            or saver.was_first
            or saver.has_written(position)
            or saver.unsaved_position is not None
        ):
            return
        if (newest := self._newest()) is None or newest >= position:
            return
        if (state := kept()) is not None:
            self.save(lambda: state)
        else:
            logger.warning(
                "the training has ended at position %d, and the newest checkpoint in %s is of position %d: the "
                "rank that was to save the last one is gone",
                *(position, printable(str(saver.checkpoints.path)), newest),
            )

    def rescue(self, state: Callable[[], Mapping[str, Any]]) -> object | None:
        """Save `state()`, since all ranks that have it may exit. Return the folder written, or None if none was.

        Several ranks may call this at once. It writes a checkpoint, as `save` does. It writes only to the launcher's
        rescue folder if there is no checkpoint folder, or if this host is cut off from the quorum.
        """
        if self.saver is not None and not self.is_cut_off():
            self.save(state)
            if self.saver.unsaved_position is None:
                return self.saver.checkpoints.path
            return self._refuge.path if self._refuge is not None and self._kept is not None else None
        return self.rescue_for_launcher(state)

    def rescue_for_launcher(self, state: Callable[[], Mapping[str, Any]]) -> object | None:
        """Save the result of `state` in the launcher's rescue folder, where restarted ranks look for it.

        Return that folder; None if the write fails, or if there is no launcher.
        """
        return self._rescue.path if self._rescue is not None and self._write(self._rescue, state) else None

    @property
    def has_launcher(self) -> bool:
        """Whether `coxless run` has given this rank a rescue folder, for a state that would be lost otherwise."""
        return self._rescue is not None

    def set_aside(self, state: Callable[[], Mapping[str, Any]], rank: int, *, tells: bool = True) -> None:
        """Save `state()` in a temporary folder from which no job resumes automatically; if it `tells`, log where.

        `rank` is this rank. The ranks of one machine that have the same state choose the same folder, and only the
        first to arrive writes. With a sharded model, each rank writes its shard. A failure is only logged.
        """
        crew, position = self._crew(), self._state.position
        try:
            whole = state()
            members = None if crew is None else (_place_of(crew), crew.iteration.participants)
            name = hashlib.sha256(ascii((members, position, self._identity_of(whole, rank))).encode()).hexdigest()[:12]
            # When the job fails, the launcher lists the contents of its rescue folder.
            folder = Path(path_variable(RESCUE, os.environ) or tempfile.gettempdir(), f"coxless-rescue-{name}")
            make_private(folder, exist_ok=self._shares_rescue_folder)
        except FileExistsError:
            told = "rank %d does not save: a rank with the same state has begun to, in %s. See that rank's log"
            logger.warning(told, rank, printable(str(folder)))
        except Exception as error:  # noqa: BLE001  (it must not hide the error that ends the script)
            logger.error("the state of position %d cannot be saved: %s", position, error)
        else:
            if not self._write(self._folder_at(folder), lambda: whole):
                shutil.rmtree(folder, ignore_errors=True)
            elif tells:
                logger.error(
                    "rank %d: the state of position %d is saved in %s. To go on from it, give that as the checkpoint "
                    "folder",
                    *(rank, position, printable(str(folder))),
                )

    def _identity_of(self, state: Mapping[str, Any], rank: int) -> object:
        return digest_of([state.get(part) for part in ("model", "buffers", "parameters")])

    def _write(self, folder: Checkpoints, state: Callable[[], Mapping[str, Any]]) -> bool:
        def whole() -> Mapping[str, Any]:
            return unpack(*pack(self.set_up.added_to(state())))  # type: ignore[no-any-return]

        return _write(folder, whole, self._state.structure().fixed, self._waiting)

    def furthest(self, beyond: int, *, begins: bool = False) -> dict[str, Any] | None:
        """Read and return the newest state dict after global step `beyond`; None if there is none.

        Looks in the checkpoint folder and the launcher's rescue folder. Set `begins` if the job starts from this state:
        if `join` could not ensure that no other job uses the checkpoint folder, this then tries again. Raises what
        `Checkpoints.furthest` does, and CheckpointError for a folder that hangs or has a long outage.
        """
        rescued, saved = self._rescued_and_saved(beyond, math.inf, begins=begins)
        best = max(filter(None, (rescued, saved)), key=lambda state: state["position"], default=None)
        if best is not None and self.saver is not None and best is saved:
            self.saver.loaded(best["position"])
        return best

    def _rescued_and_saved(self, beyond: int, below: float, *, begins: bool) -> list[dict[str, Any] | None]:
        rescue, saver = self._rescue, self.saver
        is_settled = not begins or saver is None or saver.is_open
        rescued = None if rescue is None else self._read(rescue, Mount(rescue.path), GRACE, beyond, below)
        saved = None if saver is None else self._read(saver.checkpoints, saver.mount, saver.grace, beyond, below)
        if saver is not None and not is_settled:  # the folder answers now, and may be another job's
            saver.open(self._wait_unless_stopped)
            if saver.is_open:
                saved = self._read(saver.checkpoints, saver.mount, saver.grace, beyond, below)
        return [rescued, saved]

    def _read(
        self, folder: Checkpoints, mount: Mount, grace: float, beyond: int, below: float = math.inf
    ) -> dict[str, Any] | None:
        read = partial(
            folder.furthest, self._state.structure().fixed, beyond=beyond, below=below, began=self.set_up.began
        )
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
                f"Check the {suspect_of(folder.path)}, and start the job again"
            ) from None


def _write(
    folder: Checkpoints, state: Callable[[], Mapping[str, Any]], trains: Words, waiting: Callable[[], object]
) -> bool:
    def write(whole: Mapping[str, Any]) -> None:
        make_private(Path(str(folder.path)))
        folder.write(whole, trains)

    def go_on_waiting() -> None:
        reprieve.ask()
        waiting()

    try:
        Mount(folder.path).call(partial(write, state()), grace=GRACE, waiting=go_on_waiting)
    except Exception as error:  # noqa: BLE001  (it must not hide the error that ends the script)
        logger.warning("the state cannot be saved to %s: %s", folder.path, error)
        return False
    return True


def _write_copy(copy: Copy, waiting: Callable[[], object], folder: Checkpoints) -> bool:
    return _write(folder, lambda: copy.state, copy.trains, waiting)


def _stage_of(crew: CrewLike | None, termination: Termination) -> Stage | None:
    if crew is None:
        return None
    return Stage.STOPPING if termination.asked else Stage.CUT_OFF if is_cut_off(crew) else Stage.RUNNING


def _place_of(crew: CrewLike) -> str:
    return f"{crew.run_id} {lasting_address(crew.store)} {getattr(base_of(crew.store), 'path', '')}"


def _publish(crew: CrewLike | None, trouble: str) -> None:
    """Publish the text `trouble`, this rank's storage problem, for `coxless status`.

    An empty text clears an earlier problem, also that of an earlier process.
    """
    if crew is not None and crew.iteration is not None:
        rank = crew.world.rank
        crew.publish(f"training_storage_of_rank_{rank}", trouble[:500].encode("ascii", "backslashreplace").decode())


def _name_of(crew: CrewLike) -> str:
    """Return a new name for a crew's rescue folder: a hash of its run id and store address, and a serial number.

    The number counts this process's calls for that hash, so a restarted script that repeats them gets the same names.
    """
    name = _place_of(crew)
    _named[name] += 1
    return f"{zlib.crc32(name.encode()):08x}-{_named[name]}"
