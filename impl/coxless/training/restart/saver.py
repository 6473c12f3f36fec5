"""Saves checkpoints while the training continues."""

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from coxless.errors import CheckpointError
from coxless.events import happened
from coxless.protocol.text import printable
from coxless.runtime import reprieve
from coxless.storage.backoff import pause_after
from coxless.storage.objects import NoBucketError, Url
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.host_copy import Memory
from coxless.training.restart.lease import Job
from coxless.training.restart.mount import SLICE, SLOW, Errand, Mount, doing
from coxless.training.restart.places import OutageError
from coxless.training.restart.staging import Overlap
from coxless.training.state.structure import Words

logger = logging.getLogger(__name__)

THREAD = "coxless-checkpoint"
"""The name of the thread that keeps the process alive while a checkpoint is written."""
_SILENCE = 3.0
"""Seconds that a rank waits for the disk before the log says so."""
_IN_PASSING = 0.5
"""Seconds that a rendezvous waits for a check of the folder, which then goes on in the background."""
GRACE = 30.0
"""Seconds that a rank waits for a folder that hangs, where it needs the folder: at its start and at its end."""
_REMINDER = 60.0
"""While the folder hangs, skipped checkpoints are logged at most once in this many seconds."""
_MOST_COPIES = 2
"""The most writes that may hang at once. Each holds a copy of the state."""


class Copy(NamedTuple):
    """A host copy of the training state at global step `position`. `trains` describes the model and optimizer."""

    position: int
    state: Mapping[str, Any]
    overlap: Overlap | None
    memory: Memory
    trains: Words


class Saver:
    """Decides when a checkpoint is due, copies the state to the host, and writes the copy on a background thread.

    If all ranks are killed, at most `every` updates are lost, also while a checkpoint is being written. So a checkpoint
    begins after half as many updates, and the disk has the time of the other half. A disk that needs longer holds the
    training up.

    The copy from a GPU overlaps the loop body. If the body turns out to have written to a tensor meanwhile, that copy
    is dropped and taken again at a later step, and from then on the training waits for each copy.

    A folder that hangs delays the training once, until that is detected. Then nothing is saved until it answers.

    The process does not end before the checkpoint is written, unless it is killed or the folder hangs.
    """

    def __init__(self, checkpoints: Checkpoints, every: int, *, patience: float) -> None:
        """Set up periodic background saving to `checkpoints`. Nothing is saved yet.

        Args:
            checkpoints: The folder.
            every: The most updates that may be lost if all ranks die. A checkpoint begins after half as many.
            patience: Seconds that the training waits for a checkpoint before it goes on without it.
        """
        self.checkpoints = checkpoints
        self.mount = Mount(checkpoints.path)
        self.grace = min(GRACE, patience)
        self.report: Callable[[str], object] = lambda trouble: None
        """Called with a description of the folder's problem whenever that changes; "" for none."""
        self.waiting: Callable[[], object] = lambda: None
        """Called a few times a second while the training waits for the disk."""
        self.on_written: Callable[[int], object] = lambda position: None
        """Called on the writing thread with the global step of each complete checkpoint."""
        self._folder = printable(str(checkpoints.path))
        self._every = every
        self.interval = max(1, every // 2)
        """The number of steps between checkpoints."""
        self._patience = patience
        self._copy: Copy | None = None
        self.last: Copy | None = None
        """The copy that `write_last` has taken, until it is written or the training has gone beyond it."""
        self._otherwise: Callable[[Copy], object] = lambda copy: None
        self._spare: Memory | None = None
        """The memory for the next copy: that of the last written one, or from `prepare`."""
        self._unchecked: Copy | None = None
        """The last copy, if it has overlapped a loop body and the training has not yet seen the result of its check."""
        self._may_overlap = True
        self._repeats = False
        """Whether the last copy was dropped because a loop body had written to the state."""
        self._stride = 1
        """By how much the last update has advanced the global step."""
        self._writing: threading.Thread | None = None
        self._saved = -1
        """The global step of the last checkpoint that was begun here, or loaded."""
        self._wanted: int | None = None
        """The global step given to `write_last`, until the training has gone beyond it."""
        self._written = -1
        """The global step of the last checkpoint that was begun here, once it is complete, or of the loaded one."""
        self._writes: list[Errand[None]] = []
        self._passing: Errand[object] | None = None
        self._opening: Errand[None] | None = None
        self.is_open = False
        """Whether `Checkpoints.open` has succeeded."""
        self._is_refused = False
        """Whether the last write has failed for a reason that a retry cannot fix."""
        self._watchers: set[object] = set()
        self._release: Callable[[], None] = lambda: None
        """Releases the lease, once this rank leaves."""
        self._failure = ""
        """Why the last write or check failed."""
        self._remind_at = 0.0
        self._reported: str | None = None
        self._whole = 0
        """The global step of the newest complete checkpoint, from which a restart would resume."""
        self._given_up = False
        """Whether the disk takes so long that the training does not wait for it, until a checkpoint is complete."""
        self.was_first = False
        """Whether this rank was the writer of checkpoints at the start of its latest step, as told to `due`."""
        self._seen = 0
        """The global step at the previous call of `due`."""
        self._due = False
        """Whether a checkpoint is due as soon as the writing thread is free."""

    def join(self, job: Job, *, begins: bool) -> None:
        """Record which job this rank is in, and test the checkpoint folder in the background unless a test has passed.

        `begins` means that the job is starting: no rank has the training state yet. Nothing is tested then, and the
        caller must call `open` next.
        """
        self.checkpoints.join(job, begins=begins)
        if begins:
            self.is_open = False
            return
        if not self.is_open and (self._opening is None or self._opening.ended):
            self._in_passing(partial(self._try, self.checkpoints.check))
        self._report()

    def open(self, waiting: Callable[[], object]) -> None:
        """Test a starting job's checkpoint folder, wait until no other job uses it, and acquire it on the lowest rank.

        `waiting` is called a few times a second meanwhile. If the folder fails or hangs, that is only logged, and
        `is_open` stays false.

        Raises:
            CheckpointError: Another job uses the folder, or no checkpoint could ever be saved there.
        """
        if self._opening is None:
            self._opening = self.mount.start(partial(self._try, self.checkpoints.open, begins=True))
        while not self._opening.wait(SLICE) and not self._opening.hangs():
            waiting()
        if self._opening.ended:
            opening, self._opening = self._opening, None
            opening.result()
        self._report()

    def _try(self, work: Callable[[], None], *, begins: bool = False) -> None:
        try:
            work()
        except (OSError, CheckpointError) as error:
            if begins and isinstance(error, NoBucketError):
                raise CheckpointError(str(error)) from None
            if begins and _is_refusal(error):
                raise
            before, self._failure = self._failure, _first_line(error)
            if self._failure != before:
                logger.error("no checkpoints can be written, and the training goes on: %s", self._failure)
        else:
            self.is_open = True
            if not self.was_first:  # this rank makes no write that could clear the failure
                self._failure = ""

    def _in_passing(self, work: Callable[[], object]) -> None:
        """Start the I/O task `work` in the background, and wait only briefly for it.

        It is skipped if the checkpoint folder hangs, or the previous such task is still making progress.
        """
        if not self.mount.trouble() and (self._passing is None or self._passing.ended or self._passing.hangs()):
            self._passing = self.mount.start(work)
            self._passing.wait(_IN_PASSING)

    def loaded(self, position: int) -> None:
        """Record that the checkpoint of this global step was loaded, so that it is not saved again."""
        self._saved = self._written = position
        self._drop_last_before(position)

    def _drop_last_before(self, position: int) -> None:
        """Forget the checkpoint given to `write_last` if it is of an earlier global step: it is no longer the last."""
        if self._wanted is not None and position > self._wanted:
            self._wanted = self.last = None

    def takes_over(self, position: int, *, first: bool) -> bool:
        """Whether this rank has become the writer of checkpoints since the last `due`, and has to write one at once.

        `first` says whether this rank is the writer now, and `position` is the global step. Nothing has to be written
        at step 0, or at the step that this rank has last loaded or begun to save.
        """
        return first and not self.was_first and position not in (0, self._saved)

    def has_missed(self, position: int) -> bool:
        """Whether `due` was not called at this global step, as after a skipped update."""
        return position != self._seen

    def due(self, position: int, *, first: bool) -> bool:
        """Whether this rank has to copy the state for a checkpoint. Call it once at the start of each step.

        The writer saves once in `every // 2` steps, and also when it becomes the writer: the previous one may have died
        during a save, or its disk may be gone with it. A save is put off while a write runs or the folder hangs.

        Args:
            position: The global step.
            first: Whether this rank is the one that writes checkpoints.

        Raises:
            FolderTakenError: Another job has the folder. That may be this job's other half, so only one goes on.
        """
        self.checkpoints.lease.refuse_if_taken()
        was_first, self.was_first = self.was_first, first
        self._drop_last_before(position)
        if not first:
            self._spare = None
        elif not was_first:
            self._whole = 0
            self._in_passing(partial(self._find_last_whole, position))
        again = position // self.interval > self._seen // self.interval  # an update may count as several
        self._stride, self._seen = max(0, position - self._seen) or self._stride, position
        self._check_overlap(wait=first and self._is_urgent(position))
        again |= self._repeats
        self._due = first and position not in (0, self._saved) and (self._due or again or not was_first)
        self._report()
        if trouble := self.mount.trouble():
            self.mount.probe(self.checkpoints.check)
            if self._due and again and time.monotonic() >= self._remind_at:
                self._remind_at = time.monotonic() + _REMINDER
                _not_saved(position, trouble)
            return False
        return self._due and self._is_idle()

    def _is_idle(self) -> bool:
        return self._writing is None or not self._writing.is_alive() or self._write_hangs()

    def _is_urgent(self, position: int) -> bool:
        """Whether the update after global step `position` needs a new checkpoint, as `keep_up` will find."""
        return position + self._stride - self._whole > self._every

    def _check_overlap(self, *, wait: bool) -> None:
        """Have the last copy taken again if a loop body has spoiled it. Without `wait`, only if that is known."""
        copy = self._unchecked
        if copy is None or copy.overlap is None or (copy.overlap.is_exact is None and not wait):
            return
        self._unchecked = None
        if copy.overlap.check():
            return
        logger.info(
            "the loop body of position %d has written to the state while that was copied for a checkpoint. It is "
            "copied again, and from now on the training waits for each copy",
            copy.position,
        )
        if copy is self._copy:
            self._copy = None
        elif self._writing is not None:
            self._writing.join(SLICE)  # it ends without a write
        self._may_overlap, self._repeats, self._spare = False, True, copy.memory

    def prepare(self, state: Callable[[], Mapping[str, Any]]) -> None:
        """Begin to page-lock memory for the next copy of `state()`, if this rank is the writer and has none for it."""
        if self._spare is not None or not self.was_first or self._copy or self._unchecked or self.last:
            return
        if not self._watchers and all(each.ended for each in self._writes) and self._spare is None:
            self._spare = Memory()
            with suppress(Exception):  # `copy` reports it
                self._spare.prepare(state())

    def copy(
        self, position: int, state: Callable[[], Mapping[str, Any]], trains: Words, *, overlaps: bool = False
    ) -> None:
        """Copy the training state to host memory, for `write` to save as a checkpoint. A failure is only logged.

        Args:
            position: The state's global step.
            state: Returns the state.
            trains: A description of the model and the optimizer (`Structure.fixed`), which must match at a resume.
            overlaps: Whether a copy from a GPU may go on until `await_copy`. It may then have to be taken again.
        """
        self.await_copy()
        if self._copy is not None:  # it is never written
            self._spare, self._unchecked = self._copy.memory, None
        self._check_overlap(wait=True)
        self._due = self._repeats = False
        overlaps = overlaps and self._may_overlap and not self._is_urgent(position)
        memory, self._spare, self._copy = self._spare or Memory(), None, None
        try:
            self._copy = Copy(position, *memory.copy(state(), overlaps=overlaps), memory, trains)
        except Exception as error:  # noqa: BLE001  (no memory is left, or a part of the state cannot be saved)
            self._fail(position, _first_line(error))
        else:
            self.checkpoints.lease.size = memory.size
            self._unchecked = self._copy if self._copy.overlap else None

    def await_copy(self) -> None:
        """Wait until a copy from a GPU has ended, so that the state may change. One that has failed is dropped."""
        if (copy := self._copy) is not None and copy.overlap is not None:
            try:
                copy.overlap.wait()
            except RuntimeError as error:
                self._copy = self._unchecked = None
                self._fail(copy.position, _first_line(error))

    def write_last(self, position: int, otherwise: Callable[[Copy], object] = lambda copy: None) -> None:
        """Start a background write of the state that `copy` took, and keep that copy for `retry` until it is written.

        Use it for a checkpoint that may be the job's last.

        Args:
            position: The state's global step.
            otherwise: Called with the copy, on the writing thread, if the write fails or hangs.
        """
        self._wanted, self._otherwise = position, otherwise
        self.last = self._copy if position != self._written else None
        self.write()

    def write(self) -> None:
        """Start a background write of the state that `copy` took, if any, unless its step is written or being written.

        An earlier write finishes first, unless it hangs.
        """
        self.await_copy()
        copy, self._copy = self._copy, None
        if copy is None or copy.position == self._written:
            return
        if copy.position == self._saved and self._writing is not None and self._writing.is_alive():
            return
        self._saved = copy.position
        before = None if self._write_hangs() else self._writing
        # No daemon: the process waits for it at its end.
        writing = threading.Thread(target=self._watch, args=(copy, before, token := object()), name=THREAD)
        self._watchers.add(token)
        try:
            writing.start()
        except RuntimeError as error:  # the process may have no more threads
            self._watchers.discard(token)
            self._fail(copy.position, _first_line(error))
        else:
            self._writing = writing

    def keep_up(self, reached: int) -> None:
        """Wait for the checkpoint that is being written, if more than `every` updates could be lost otherwise.

        It gives up after `patience` seconds or if the folder hangs, and then waits no more until a write succeeds.

        Args:
            reached: The global step after the update that is about to be committed.
        """
        if self._given_up or not self.was_first or reached - self._whole <= self._every:
            return
        self.write()  # a copy may still wait for the ranks to compare their weights, which takes another update
        if (writing := self._writing) is None:
            return
        for slices in range(1, math.ceil(self._patience / SLICE) + 1):
            writing.join(SLICE)
            if not writing.is_alive() or self._whole >= reached - self._every:  # the listing may have come late
                return
            self.waiting()
            if self.mount.trouble():
                break
            if slices == _SILENCE // SLICE:
                logger.warning(
                    "the training waits until the checkpoint of position %d is written to %s, or more than %d updates "
                    "could be lost. Choose a larger `every`, or a faster disk",
                    *(self._saved, self._folder, self._every),
                )
        self._given_up = True
        logger.error(
            "the checkpoint of position %d is still not written to %s after %.0f s, and the training goes on. If all "
            "ranks die now, more than %d updates are lost",
            *(self._saved, self._folder, slices * SLICE, self._every),
        )

    @property
    def unsaved_position(self) -> int | None:
        """The global step given to `write_last`, until its checkpoint is written or training passes it; else None."""
        return None if self._wanted == self._written else self._wanted

    def has_written(self, position: int) -> bool:
        """Whether this rank has completely written, or loaded, a checkpoint of step `position` or later."""
        return self._written >= position

    @property
    def reason(self) -> str:
        """Why the checkpoint given to `write_last` is unwritten, for the log: a hang, an error or a busy disk."""
        return self.mount.trouble() or self._failure or "the disk is still busy with it"

    def finish(self) -> bool:
        """Wait for the running write to end, for as long as the disk makes progress.

        Returns False if the checkpoint given to `write_last` is still unwritten, else True, even if another has failed.
        """
        writing, hung = self._writing, self.mount.trouble()
        slices, silent, activity = 0, 0.0, self.mount.activity()
        while writing is not None and writing.is_alive() and silent < self._patience:
            writing.join(SLICE)
            if not writing.is_alive() or (hung and self.mount.trouble()):  # the ranks have waited for this hang already
                break
            self.waiting()
            before, activity = activity, self.mount.activity()
            slices, silent = slices + 1, silent + SLICE if activity == before else 0.0
            if slices == _SILENCE // SLICE:
                logger.warning(
                    "waiting until the checkpoint of position %d is written to %s", self._saved, self._folder
                )
        self._spare = None
        self._report()
        return self.unsaved_position is None

    def retry(self, seconds: float, stops: Callable[[], bool]) -> bool:
        """Retry the failed write of the checkpoint given to `write_last`, with backoff. Return whether it is saved.

        It gives up after `seconds`, once `stops()` is true, or if the folder is unfit or belongs to another job.
        """
        deadline, self._otherwise = time.monotonic() + seconds, lambda copy: None
        for failures in count(1):
            pause = pause_after(failures, deadline - time.monotonic())
            if (copy := self.last) is None or pause is None or self._is_refused or stops():
                break
            logger.warning("the last checkpoint, of position %d, is tried again in %.0f s", copy.position, pause)
            for _ in range(math.ceil(pause / SLICE)):
                if stops():  # one last try, while the scheduler still waits
                    break
                self.waiting()
                time.sleep(SLICE)
            self.mount.probe(self.checkpoints.check)
            if not self.mount.trouble():
                self._copy = copy
                self.write()
                self.finish()
        return self.unsaved_position is None

    def close(self, *, ended: bool) -> None:
        """Release this rank's lease on the checkpoint folder, now or when the running writes end.

        If the whole job has `ended`, a rank that renews a lease deletes all the job's leases, also those of dead ranks.
        """
        self._release = partial(self.checkpoints.lease.close, ended=ended)
        if not self._watchers:
            self._release()

    def _watch(self, copy: Copy, before: threading.Thread | None, token: object) -> None:
        if copy.overlap is None or copy.overlap.check():
            self._await_write(copy, before)
            if (last := self.last) is not None and last.position == copy.position:
                self._otherwise(last)
        self._watchers.discard(token)
        if not self._watchers:
            self._release()

    def _await_write(self, copy: Copy, before: threading.Thread | None) -> None:
        """Write `copy` as a checkpoint, after the previous writing thread `before` has ended.

        Return when the write has succeeded or failed, or has hung for `grace` seconds (0 if the folder already hung).
        """
        if before is not None:
            before.join()
        self._writes = [each for each in self._writes if not each.ended]
        if len(self._writes) >= _MOST_COPIES:
            self._fail(copy.position, self.mount.trouble() or f"earlier writes to {self._folder} still hang")
            return
        grace = 0.0 if self.mount.trouble() else self.grace
        errand = self.mount.start(partial(self._write, copy))
        self._writes.append(errand)
        while not errand.wait(SLICE):
            if self._wanted is not None:
                reprieve.ask()
            if trouble := self.mount.trouble():
                self._given_up = True
            if errand.hangs(grace):
                self._fail(copy.position, trouble or f"the write to {self._folder} hangs")
                return

    def _write_hangs(self) -> bool:
        return bool(self._writes) and self._writes[-1].hangs()

    def _write(self, copy: Copy) -> None:
        started = time.monotonic()
        try:
            doing("writing a checkpoint", SLOW)
            self.checkpoints.write(copy.state, copy.trains)
        except Exception as error:  # noqa: BLE001  (no reason to end the training)
            self._given_up |= isinstance(self.checkpoints.path, Url)  # in an outage each attempt takes seconds
            self._is_refused = _is_refusal(error)
            self._fail(copy.position, _first_line(error))
        else:
            self._whole, self._spare = max(self._whole, copy.position), copy.memory
            if copy.position == self._saved:
                self._written = copy.position
            if self.unsaved_position is None:
                self.last = None
            self._failure, self._given_up, self._is_refused = "", False, False
            self.on_written(copy.position)
            self._note_written(copy.position, round(time.monotonic() - started, 3))

    def _note_written(self, position: int, seconds: float) -> None:
        announce(position, seconds)

    def _find_last_whole(self, position: int) -> None:
        """Record the folder's newest checkpoint up to global step `position`, from which `keep_up` counts the loss."""
        with suppress(CheckpointError):  # this rank's next save reports it
            found = max((each for each in self.checkpoints.positions() if each <= position), default=0)
            self._whole = max(self._whole, found)

    def _fail(self, position: int, reason: str) -> None:
        self._failure = reason
        _not_saved(position, reason, goes_on=position != self._wanted)

    def _report(self) -> None:
        """Pass a description of the checkpoint folder's problem ("" for none) to `self.report`, if it has changed.

        Call it only on the training thread: `self.report` publishes through the crew, which is not thread-safe.
        """
        failure = self._failure and f"no checkpoint can be written to {self._folder}: {self._failure}"
        trouble = self.mount.trouble() or failure
        if trouble != self._reported:
            self._reported = trouble
            self.report(trouble)


def announce(position: int, seconds: float) -> None:
    """Log that the checkpoint of global step `position` is complete. Writing it took `seconds`."""
    message = "saved the checkpoint of position %d"
    happened("checkpoint_saved", logger, logging.INFO, message, position, position=position, seconds=seconds)


def _not_saved(position: int, reason: str, *, goes_on: bool = True) -> None:
    message = "no checkpoint of position %d could be written" + ", and the training goes on" * goes_on + ": %s"
    happened("checkpoint_failed", logger, logging.ERROR, message, position, reason, position=position, reason=reason)


def _is_refusal(error: Exception) -> bool:
    return isinstance(error, CheckpointError) and not isinstance(error, OutageError)


def _first_line(error: Exception) -> str:
    return printable(str(error).partition("\n")[0]) or type(error).__name__
