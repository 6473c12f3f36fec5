"""What a launcher has of the job's savepoints, and how that gets to a checkpoint and back."""

import logging
import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

from coxless.errors import CoxlessError
from coxless.protocol.text import printable
from coxless.runtime.config import CHECKPOINT, Settings
from coxless.savepoints import machine
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.images import Image
from coxless.savepoints.launcher.archiver import Archiver
from coxless.savepoints.launcher.fingerprints import Fingerprints
from coxless.savepoints.launcher.history import History, Report, Taken
from coxless.savepoints.launcher.memory import Memory
from coxless.savepoints.launcher.rounds import Rounds
from coxless.savepoints.launcher.server import Start
from coxless.savepoints.launcher.verdicts import Drill, Verdicts
from coxless.savepoints.messages import STEP, Elastic, new_name
from coxless.savepoints.slots import Reader

logger = logging.getLogger(__name__)

R = TypeVar("R", bound=Rounds)
Parts = Mapping[range, Sequence[Reader]]


class Job(NamedTuple):
    """One launcher's share of a job."""

    ranks: range
    """When the job has all its machines, and so is `world_size`."""
    world_size: int
    store: str
    run_id: str
    script: str
    settings: Settings
    rescue: Path
    """Where the last savepoint goes if no checkpoint folder takes it."""
    report: Report
    """Called for each event, from any thread."""
    arguments: Sequence[str] = ()
    """The script's."""
    drills: bool = False
    """See `--drill`."""


class Held(NamedTuple):
    """The slots of one savepoint that are on this machine, by the ranks that one machine has run."""

    saved: Saved
    parts: dict[range, list[Image]]
    committed: bool = True

    def slot(self, rank: int) -> Image | None:
        """That of a rank."""
        return next((slots[rank - ranks.start] for ranks, slots in self.parts.items() if rank in ranks), None)


class Holdings(Generic[R]):
    """Any thread may call its methods. Its attributes need the `lock`."""

    def __init__(self, job: Job, rounds: type[R]) -> None:
        folder = job.settings.checkpoint()
        local = [folder] if isinstance(folder, Path) else []
        self.job = job
        self.memory = Memory([Path(tempfile.gettempdir()), Path("/var/tmp"), *local, Path()])
        self.history = History(job.report)
        self.fingerprints = Fingerprints()
        self.verdicts = Verdicts(self.history, job.report, Drill.DUE if job.drills and 0 in job.ranks else Drill.NONE)
        self.launch, self.restarted = new_name(), False
        """The name of this run of the command, and whether it has had an earlier start. All machines agree in both."""
        start = Start.new(0, job.ranks, job.world_size)
        self.rounds = rounds(start, job.settings.savepoint_every(), self.memory, self.history)
        self.lock = self.rounds.changed
        self.archiver = None if folder is None else Archiver(folder, job.run_id, job.report)
        self.latest: Held | None = None
        """The savepoint that a start resumes."""
        self.fatal = ""
        """Why the job cannot train."""
        self.rescued = self.may_shrink = False
        self.elastic: Elastic | None = None
        """From the first call of an elastic function."""

    @property
    def least_ranks(self) -> int:
        """The fewest with which the job trains. Raises ValueError for a wrong variable."""
        return self.job.settings.min_ranks(1 if self.elastic else self.job.world_size, self.job.world_size)

    def adopt(self, elastic: Elastic) -> None:
        """The script has an elastic function. Raises ValueError if its folder or a variable is wrong."""
        self.elastic = elastic
        self.may_shrink = self.least_ranks < self.job.world_size
        if self.archiver is None and (folder := Settings({CHECKPOINT: elastic.checkpoint or ""}).checkpoint()):
            self.archiver = Archiver(folder, self.job.run_id, self.job.report)
        if self.archiver is not None:
            self.archiver.folder.keep = elastic.keep

    def shrink(self, ranks: int) -> None:
        """Have the next start of a job with one machine run so many ranks. No round may be open."""
        with self.lock:
            os.close((unused := self.rounds.start).page)
            self.resume(self.latest)
            self.rounds.shrink(Start.new(unused.number, range(ranks), ranks))

    def written(self) -> Held:
        """The slots of the round that all ranks here have written."""
        with self.lock:
            rounds, start = self.rounds, self.rounds.start
            assert rounds.ledger.round is not None
            savepoint = rounds.ledger.round.savepoint
            saved = Saved(rounds.number_of(savepoint), savepoint.tick, rounds.facts.step, start.world_size)
            slots = [self.memory.get(rank, savepoint.slot) for rank in range(len(start.ranks))]
            images = [Image.of_file(os.dup(slot.descriptor), saved.number) for slot in slots if slot]
            return Held(saved, {start.ranks: images})

    def allocate(self, size: int) -> int:
        """The descriptor of a new file for a slot that is fetched. Raises OSError."""
        with self.lock:
            return self.memory.detached(size)

    def resume(self, held: Held | None) -> None:
        """Go on from slots that no round here has written. No rank may write."""
        with self.lock:
            self.memory.close()  # the images keep the files that they need
            ledger = replace(self.rounds.ledger, committed=None)
            if held is None:
                self.history.latest = None
            else:
                saved, size = held.saved, sum(slot.size for slots in held.parts.values() for slot in slots)
                if self.latest is None or self.latest.saved != saved:
                    self.history.latest = Taken(saved.step, time.monotonic(), size)
                committed = machine.Savepoint(saved.number, ledger.pinned or 0, saved.tick)
                ledger = replace(ledger, committed=committed)
            self.latest = held
            self.rounds.move(ledger)

    def load(self, name: str, saved: Saved, parts: Sequence[range]) -> Held:
        """Read parts of a checkpoint. Raises ValueError if it is damaged, and OSError if its folder fails."""
        assert self.archiver is not None
        folder, held = self.archiver.folder, Held(saved, {})
        for ranks in parts:
            held.parts[ranks] = [
                Image.of_file(each, saved.number) for each in folder.open_part(name, ranks, self.allocate)
            ]
            for encoded in folder.fingerprints(name, ranks):
                with self.lock:
                    self.fingerprints.adopt(saved.number, encoded)
        return held

    def resume_checkpoint(self, held: Held) -> None:
        """Go on from what `load` has returned."""
        assert self.archiver is not None
        self.resume(held)
        self.archiver.complete = held.saved
        text = f"resuming the checkpoint of step {held.saved.step} in {self.archiver}"
        self.job.report("checkpoint_loaded", None, text, position=held.saved.step)

    def archive(self, archiver: Archiver, saved: Saved, parts: Parts) -> None:
        """Begin to write these parts of the last savepoint."""

        def release() -> None:
            with self.lock:
                self.rounds.move(machine.unpin(self.rounds.ledger))

        with self.lock:
            if self.rounds.ledger.committed is not None:
                self.rounds.move(machine.pin(self.rounds.ledger))
            archiver.begin(saved, parts, release)

    def archive_fingerprints(self, archiver: Archiver, *, at_end: bool = False) -> bool:
        """Begin to write those of the last checkpoint beside it, once its step is over. Returns whether it has."""
        with self.lock:
            if archiver.busy or (saved := archiver.without_fingerprints) is None:
                return False
            ranks = self.rounds.start.ranks
            if not (at_end or self.fingerprints.are_complete(saved.number, ranks)):
                return False
            if encoded := self.fingerprints.encoded(saved.number, ranks):
                archiver.add_fingerprints(saved, ranks, encoded)
            return bool(encoded)

    def write_last(self, archiver: Archiver, saved: Saved, parts: Parts, cancelled: Callable[[], bool]) -> bool:
        """Write them, and wait. Returns whether the folder has them."""
        size = sum(slot.size for slots in parts.values() for slot in slots)
        archiver.wait(cancelled, size)
        if not archiver.has(saved, parts) and not archiver.busy and not cancelled():
            self.archive(archiver, saved, parts)
            archiver.wait(cancelled, size)
        if not cancelled() and self.archive_fingerprints(archiver, at_end=True):
            archiver.wait(cancelled, 0)
        elif archiver.busy:
            logger.error("the checkpoint of step %d is not complete in %s", saved.step, archiver)
        return archiver.has(saved, parts)

    def rescue(self, saved: Saved, parts: Parts, cancelled: Callable[[], bool]) -> bool:
        """Write them into the rescue folder, and return whether it has them."""
        archiver = Archiver(self.job.rescue, self.job.run_id, self.job.report)
        try:
            archiver.folder.take()
        except (CoxlessError, OSError) as error:
            logger.error("the state of step %d is lost: %s", saved.step, printable(str(error)))
            return False
        written = self.write_last(archiver, saved, parts, cancelled)
        self.rescued |= written
        return written

    def status(self) -> dict[str, Any]:
        """What `coxless status` shows. It updates the metrics, too."""
        with self.lock:
            start, complete = self.rounds.start, self.archiver and self.archiver.complete
            figures = self.history.sample([row[STEP] for row in start.rows], self.rounds.every, self.job.ranks.start)
            return figures | {"in_files": self.memory.in_files, "checkpoint": complete and complete.step}
