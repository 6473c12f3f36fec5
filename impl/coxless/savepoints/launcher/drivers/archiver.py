"""Performs a launcher's writes and reads of checkpoints."""

import logging
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from coxless.errors import CheckpointError, CoxlessError
from coxless.launcher.wire import Wire
from coxless.protocol.text import printable
from coxless.savepoints.checkpoints import Folder
from coxless.savepoints.images import File, Held, Image, Remote
from coxless.savepoints.launcher.drivers.cluster.transfer import fill
from coxless.savepoints.launcher.drivers.driver import Driver, WriteEffect
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.checkpoints import write_of
from coxless.savepoints.launcher.lifecycle.effects import Order, Target
from coxless.savepoints.launcher.lifecycle.evidence import needs_state
from coxless.savepoints.launcher.lifecycle.planning import Fallback
from coxless.savepoints.launcher.lifecycle.rounds import fault_history
from coxless.savepoints.machine import Saved
from coxless.savepoints.records import Part, Past
from coxless.savepoints.slots import Base, Reader
from coxless.storage import activity
from coxless.storage.objects import Url
from coxless.storage.ownership import FolderTakenError, JobEndedError

logger = logging.getLogger(__name__)

Progress = Callable[[], None]
UNSEEDED = "Seed the script and sort its sets, or its data split may change at a resume"
_OWN_FAULT = "the launcher has a fault of its own: see above"
_TELL_EVERY = 0.2
"""Seconds between two reports of a write's progress."""


class Archiver:
    """The checkpoint folder and the rescue folder. A write has its own thread, which hangs if the file system does."""

    def __init__(self, driver: Driver, wire: Callable[[], Wire]) -> None:
        job, self._driver, self._wire = driver.job, driver, wire
        self.folder: Folder | None = None
        if (place := job.settings.checkpoint()) is not None:
            self.folder = Folder(place, job.run_id)
            self.folder.allow_delayed_writes = job.settings.allow_delayed_writes()
        self._rescue, self._has_rescue = Folder(job.rescue, job.run_id), False
        self._rescue.allow_delayed_writes = True  # a late copy is better than none
        self._discarded: list[Saved] = []
        driver.on_write = self._perform

    @property
    def address(self) -> str:
        """The checkpoint folder, as a rank can open it."""
        path = self._of(Target.CHECKPOINT).path
        return path.with_credentials() if isinstance(path, Url) else str(path)

    def _of(self, target: Target) -> Folder:
        folder = self.folder if target is Target.CHECKPOINT else self._rescue
        assert folder is not None
        return folder

    def _name(self, target: Target) -> str:
        return printable(str(self._of(target).path))

    def _perform(self, effect: WriteEffect) -> None:
        driver, report = self._driver, self._driver.job.report
        match effect:
            case do.BeginWrite(number, order) if order.fingerprints:
                ranks = range(*driver.state.ring.part)
                encoded = driver.fingerprints.encoded(order.saved.number, ranks)
                self.spawn(effect, partial(self._add_fingerprints, number, order, ranks, encoded))
            case do.BeginWrite(number, order) if order.read_only:
                self.spawn(effect, partial(self._find_newest, number, order))
            case do.BeginWrite(number, order):
                driver.journal("write", write=number, target=order.target, saved=order.saved, parts=order.parts)
                self.spawn(effect, partial(self._write, number, order, [driver.held(order.saved)]))
            case do.TellWrite(order, seconds, str(location)):
                text = f"checkpoint of step {order.saved.step}: {printable(location)}"
                report("checkpoint_saved", None, text, position=order.saved.step, seconds=round(seconds, 3))
            case do.TellWrite(order, failure=reason, next_try=next_try):
                driver.journal("unwritten", saved=order.saved)
                folder = self._name(order.target)
                text = f"the checkpoint of step {order.saved.step} cannot be written to {folder}: {reason}"
                report("checkpoint_failed", None, text, position=order.saved.step, reason=reason)
                logger.error("%s%s", text, "" if next_try is None else f". The next try is due in {next_try:.0f} s")
                driver.history.unwritten = text
            case do.TellRescue():
                self._tell_rescue(effect)
            case do.DiscardBackup(saved):
                self._discarded.append(saved)
            case do.Adopted(Saved(step=step)):
                text = f"resuming the checkpoint of step {step} in {self._name(Target.CHECKPOINT)}"
                report("checkpoint_loaded", None, text, position=step)

    def _tell_rescue(self, effect: do.TellRescue) -> None:
        saved, folder = effect.order.saved, self._name(Target.RESCUE)
        ranks = sum(part.stop - part.first for part in effect.order.parts)
        how = "copy these folders of all machines into one, and " * (ranks < saved.ranks) + "give that as --checkpoint"
        if effect.interim:
            logger.warning("the state of step %d is being saved to %s. To resume from it, %s", saved.step, folder, how)
        elif effect.retries:
            text = "the state of step %d is saved in %s meanwhile. If the checkpoint folder does not take it, %s"
            moves = "move it to a folder that all machines see, and " * (ranks == saved.ranks)
            logger.warning(text, saved.step, folder, how if self._driver.job.alone else moves + how)
        elif effect.backup:
            text = "--grace may run out: the state of step %d is being written to %s. If this launcher is killed, %s"
            logger.warning(text, saved.step, folder, how)
        elif self._driver.state.end.vacates:
            text = "no checkpoint of step %d is known, so its copy stays in %s. Delete it if the job has gone on; or %s"
            logger.warning(text, saved.step, folder, how)
        elif ranks < saved.ranks:
            text = "%s has %d of the %d ranks of the savepoint of step %d. To go on from that step, %s"
            logger.error(text, folder, ranks, saved.ranks, saved.step, how)
        elif not self._driver.job.alone:
            text = "this machine has saved step %d of all ranks. Move it to a folder that all machines see"
            logger.warning(text, saved.step)

    def spawn(self, write: do.BeginWrite, work: Callable[[], None]) -> None:
        """Run a write in the background."""
        threading.Thread(target=work, name="coxless-disk", daemon=True).start()

    def _add_fingerprints(self, number: int, order: Order, ranks: range, encoded: str) -> None:
        try:
            with suppress(OSError, CoxlessError):  # a resume then says that it is not checked
                if encoded:
                    self._of(order.target).add_fingerprints(order.saved, ranks, encoded.encode())
        finally:
            self._driver.dispatch(on.WriteEnded(number))

    def _find_newest(self, number: int, order: Order) -> None:
        newest = None
        try:
            with suppress(OSError, CoxlessError):  # there is no evidence then
                newest = self._of(order.target).newest_committed()
        finally:
            self._driver.dispatch(on.WriteEnded(number, newest=newest))

    def _write(self, number: int, order: Order, held: list[Held]) -> None:
        """held: is emptied, so that the slots are free when the end is reported."""
        driver, result = self._driver, on.WriteEnded(number, _OWN_FAULT, is_fatal=True)
        try:
            result = on.WriteEnded(number, location=self._write_parts(number, order, held.pop()))
        except (OSError, CoxlessError) as error:
            is_fatal = isinstance(error, FolderTakenError | JobEndedError)
            result = on.WriteEnded(number, printable(str(error)) or type(error).__name__, is_fatal=is_fatal)
        finally:
            with driver.lock:
                driver.journal("wrote", write=number, complete=result.location is not None)
                driver.dispatch(result)

    def _write_parts(self, number: int, order: Order, held: Held) -> str | None:
        driver, folder, saved = self._driver, self._of(order.target), order.saved

        def check() -> None:
            if write_of(driver.state, number).cancelled:
                raise TimeoutError("the write was cancelled")

        def moved(silent_bytes: int = 0) -> None:
            write = write_of(driver.state, number)
            if silent_bytes != write.silent_bytes or driver.clock() - write.moved_at >= _TELL_EVERY:
                driver.dispatch(on.WriteMoved(number, silent_bytes=silent_bytes))

        def progress() -> None:
            check()
            moved()

        def released() -> None:
            driver.dispatch(on.WriteMoved(number, released=True))

        def slots(part: Part) -> Sequence[Reader]:
            if (peer := dict(order.remote).get(part)) is None:
                return held.parts[range(*part)]
            read = partial(fill, self._wire(), peer, check, saved.number, on_bytes=lambda _: moved())
            return [Remote(partial(read, rank), saved.number) for rank in range(*part)]

        if order.target is Target.RESCUE and not self._has_rescue:
            folder.take()
            self._has_rescue = True
        state = driver.state  # a new machine may write before its first plan is committed
        folder.entropy = state.ring.past.entropy or (state.recovery.plan.past.entropy if state.recovery.plan else ())
        folder.drifted_at, folder.faults = driver.board.drifted_at, fault_history(state)
        parts = {range(*each): slots(each) for each in order.parts}
        what = f"writes the checkpoint of step {saved.step} to {self._name(order.target)}"
        blocks = driver.state.end.result is not None or driver.state.leaving
        with driver.meter.transfer(what, blocks=blocks), activity.reported_to(moved):
            return folder.write_parts(
                saved,
                parts,
                progress=progress,
                released=released,
                holds=not order.periodic,
                first_ranks=held.first_ranks(),
            )

    # --- Reading. These block, and raise OSError or CheckpointError

    def open(self, past: Past, fallback: Fallback, progress: Progress) -> Fallback:
        """Take the checkpoint folder over, and add its newest checkpoint to the fallback."""
        if (folder := self.folder) is None:
            return fallback
        fallback = self._take(folder, past, fallback, progress)
        parts = ((saved, Part(each.start, each.stop)) for saved, stored in folder.incomplete.items() for each in stored)
        return fallback._replace(incomplete=tuple(parts))

    def _take(self, folder: Folder, past: Past, fallback: Fallback, progress: Progress) -> Fallback:
        folder.job = past.job
        has_started = past.identity is not None
        resume_from = "" if has_started else self._driver.state.config.resume_from
        try:
            found = folder.take(dict(past.damaged), progress, resume_from)
        except CheckpointError as error:
            unread = isinstance(error.__cause__ or error, OSError | FolderTakenError)
            return fallback._replace(error=str(error), unread=unread)
        if self._driver.job.entropy and not past.entropy and (not found.entropy if found else folder.released):
            logger.warning("the checkpoint stores no random seed. %s", UNSEEDED)
        if found is None:
            return fallback
        parts = tuple(Part(each.start, each.stop) for each in found.parts)
        if resume_from:  # the later steps are not lost
            fallback = fallback._replace(progress=None)
        return fallback._replace(
            saved=found.saved, name=found.name, parts=parts, entropy=found.entropy, faults=found.faults
        )

    def check_shared(self, job: str, progress: Progress) -> None:
        """Verify that this machine can write to the folder of this job."""
        folder = self._of(Target.CHECKPOINT)
        folder.job = job
        with activity.reported_to(lambda _: progress()):
            folder.check_shared()

    def load(self, task: do.Load, progress: Progress) -> Held:
        """Read parts of a checkpoint. Raises ValueError if it is damaged."""
        driver, folder, held = self._driver, self._of(Target.CHECKPOINT), Held(task.saved, {})
        bases = driver.memory.bases

        def find(base: Base) -> File:
            return bases.get(base) or bases.add(base, folder.open_base(base, driver.allocate, progress))

        for ranks in (range(*each) for each in task.parts):
            what = f"reads the ranks {ranks.start} to {ranks[-1]} of the checkpoint of step {task.saved.step}"
            with driver.meter.transfer(what, blocks=True):
                opened = list(map(File, folder.open_part(task.name, ranks, driver.allocate, progress)))
                held.parts[ranks] = [Image.of_file(os.dup(each.descriptor), task.saved.number, find) for each in opened]
            for encoded in folder.fingerprints(task.name, ranks):
                with driver.lock:
                    driver.fingerprints.adopt(task.saved.number, encoded)
        return held

    def close(self) -> None:
        """Delete the backups that the state machine has discarded."""
        for saved in dict.fromkeys(self._discarded):
            with suppress(OSError, CheckpointError):
                self._rescue.discard(saved)
                why = "a checkpoint is at least as new" if needs_state(self._driver.state) else "the job has finished"
                logger.warning("the copy of step %d in %s is deleted: %s", saved.step, self._name(Target.RESCUE), why)
