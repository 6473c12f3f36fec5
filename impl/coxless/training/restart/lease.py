"""A rank's lease on the checkpoint folder, which keeps other jobs out. See `storage.ownership`.

The folder's owner is a job. One rank acquires it for the job: the first participant at the start, or else whichever
writes a checkpoint. That rank and the lowest participants then renew a lease each, so the job keeps the folder while
some of its ranks are dead.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, override

from coxless.errors import CheckpointError
from coxless.protocol.text import printable
from coxless.runtime.crew import Crew, driver_of
from coxless.runtime.moving import whereabouts
from coxless.storage import disks, ownership, renewal
from coxless.storage.files import Place
from coxless.storage.ownership import OWNER, FolderTakenError, Lease, Owner, Stage
from coxless.training.restart.mount import SLOW, doing
from coxless.training.restart.places import names_in

logger = logging.getLogger(__name__)

_open: set[FolderLease] = set()
"""The leases with a renewal thread. A notebook may start a new job in a folder without closing the last one."""


class Job(NamedTuple):
    """A job's identity, and this rank's index in it. Two ranks are in the same job if `name` or `crew` is equal."""

    run: str
    name: str
    """The job's id in a folder that this rank acquires. Ranks that have held the folder keep the id that it has."""
    crew: str = ""
    """The crew's generation id, or "". All participants have the same, and restore it if the store loses it."""
    place: int = 0
    """This rank's index among the participants."""
    silence: float = 10.0
    """The heartbeat timeout, in seconds."""


def job_of(crew: Any) -> Job:
    """Return the identity of this crew's job: the generation that was drawn at its founding.

    No name will do. A command that is started again behind a cut has the run id and the store's address of the first.
    """
    generation = driver_of(crew).state.record.generation if isinstance(crew, Crew) else getattr(crew, "generation", "")
    name = "/".join([*whereabouts().host[1:], generation or f"run {crew.run_id}"])  # see `Lease.launchers`
    return Job(crew.run_id, name, generation, crew.iteration.index, crew.timing.heartbeat_timeout.total_seconds())


def is_cut_off(crew: object) -> bool:
    """Whether this host is cut off from the job, as without a quorum: others may now own the checkpoint folder."""
    gate = driver_of(crew).gate if isinstance(crew, Crew) else None
    return bool(whereabouts().obstacle) or (gate is not None and gate.is_refused)


class FolderLease(renewal.LeaseKeeper):
    """One rank's lease on the checkpoint folder, from `follow` to `close`. Other methods block on the storage."""

    def __init__(self, folder: Place) -> None:
        super().__init__(folder)
        self.size = 0
        """The size of a checkpoint in bytes."""
        self.outcome = ""
        """What `close` leaves in `.owner` if the job has ended."""
        self.stage: Callable[[], Stage | None] = lambda: Stage.RUNNING
        """Returns whether the rank is running or stopping; None once its crew is gone."""
        self.is_idle: Callable[[], bool] = lambda: False
        """Returns whether the script is outside the trainer's calls. A later job of this process may then take over."""
        self.rivals: Callable[[], list[Place]] = list
        """Returns the folders in which jobs with another layout would keep their leases on the same checkpoints."""
        self._job = Job("", "")
        self._held = ""
        """The job name in `.owner` when this job was last seen to own the folder; "" if it never was."""
        self._mount = disks.Mount()
        """The folder's mount when this job was first seen to own it."""
        self._refusal: tuple[str, FolderTakenError] | None = None
        """The name of this rank's job when it met another one in the folder, and the error."""
        self._acquiring = self._writes = self._has_ended = False

    def follow(self, job: Job) -> None:
        """Record which job this rank is in. On the job's lowest `renewal.HOLDERS` ranks, start a lease renewal thread.

        Those ranks hold a lease whenever their job owns the checkpoint folder. If this process has a lease on the same
        folder for another job, as a notebook may, that lease is released unless its trainer is in a call.
        """
        for other in _open.copy() - {self}:
            is_here = (other._process, other._address) == (self._process, self._address)
            if is_here and other._job.name != job.name and other.is_idle():
                other.close()
        self._job = job
        if job.place < renewal.HOLDERS:
            self.start()

    def acquire(self, accept: Callable[[], None]) -> bool:
        """Make this job the checkpoint folder's owner, and hold a lease from now on. Return whether it is a new owner.

        Args:
            accept: Called once no other job holds a lease. It may raise to refuse the folder, whose owner then stays.

        Raises:
            FolderTakenError: Another job is using the folder, or has taken it from this one.
            OSError: The storage fails.
        """
        self.start()
        if self._is_owner():
            if not self._writes:
                self._writes = True
                self._renew()
            return False
        if self._held:
            logger.warning("%s is gone or damaged. If the folder was deleted, so are its checkpoints", self._owner_file)
        if isinstance(self._folder, Path):
            disks.make_folder(self._folder)
        name = self._job.name
        try:
            self._acquiring = True
            self._claim(self._lease(), self._progress)
            self._await_leases_in(rivals := self.rivals())
            accept()
            for folder in (*(each for each in rivals if OWNER in names_in(each)), self._folder):
                ownership.write_owner(folder, Owner(self._held or self._job.name, self._job.run, (), self._job.crew))
            self._writes = True
        except FolderTakenError as error:
            self._refusal = name, error
            raise
        finally:
            self._acquiring = False
            with suppress(OSError):
                self._renew()
        return True

    def await_others(self) -> None:
        """Wait until no other job holds a lease on the checkpoint folder, without acquiring it.

        Raises FolderTakenError if another job is using the folder, and OSError if the storage fails.
        """
        try:
            if not self._is_owner():
                self._await_leases_in([self._folder, *self.rivals()])
        except FolderTakenError:
            if not self._is_owner():  # else the other job has started at the same time, and has lost
                raise

    def _await_leases_in(self, folders: list[Place]) -> None:
        for each in folders:
            ownership.await_other_leases(each, self._lease()._replace(folder=renewal.address_of(each)), self._progress)

    def check(self) -> None:
        """Raise FolderTakenError or OSError unless this job still owns the folder."""
        if not self._is_owner():
            raise OSError(f"{self._owner_file} is gone or damaged")

    def refuse_if_taken(self) -> None:
        """Raise FolderTakenError if a write or a renewal has met another job in the folder. It does no I/O."""
        if (refusal := self._refusal) is not None and refusal[0] == self._job.name:
            raise FolderTakenError(*refusal[1].args)

    @override
    def close(self, *, ended: bool = False) -> None:
        """Stop renewing this rank's lease on the checkpoint folder, and wait briefly until its file is deleted.

        If the job has `ended`, a rank with a renewal thread deletes all the job's leases, also those of dead ranks.
        """
        self._has_ended = ended
        super().close()

    @property
    def _owner_file(self) -> str:
        return printable(str(self._folder / OWNER))

    def _is_owner(self) -> bool:
        """Whether the checkpoint folder's file `.owner` names this job.

        Raises FolderTakenError if another job has taken the folder from this one.
        """
        doing(f"reading {OWNER}", SLOW)
        try:
            job, owner = self._job, ownership.read_owner(self._folder)
        except FileNotFoundError:
            if self._held and self._present_mount() != self._mount:
                raise OSError(f"{self._owner_file} is gone: its disk is no longer mounted") from None
            return False
        if owner.job and (owner.job in (job.name, self._held) or (owner.crew and owner.crew == job.crew)):
            self._mount = self._mount if self._held else self._present_mount()
            self._held = owner.job
            return True
        if owner.job and self._held:  # this job would resume or prune the checkpoints of the other one
            self._refusal = job.name, owner.taken(self._folder)
            raise owner.taken(self._folder)
        return False

    def _present_mount(self) -> disks.Mount:
        return disks.mount_of(Path(os.path.realpath(self._folder))) if isinstance(self._folder, Path) else disks.Mount()

    def _progress(self) -> None:
        doing("reading the leases", SLOW)
        if self._closing.is_set():
            raise CheckpointError("this rank has left its crew")

    def _lease(self) -> Lease:
        job, stage = self._job, Stage.ACQUIRING if self._acquiring else self.stage() or Stage.STOPPING
        return self._lease_of(self._held or job.name, job.crew, job.run, "", stage, job.silence, self.size)

    @override
    def _wanted(self) -> Lease | None:
        if self.stage() is None:
            self._closing.set()
        is_holder = self._acquiring or self._writes or self._job.place < renewal.HOLDERS
        return self._lease() if is_holder and not self._closing.is_set() else None

    @override
    def _may_hold(self) -> bool:
        try:
            return self._is_owner()
        except FolderTakenError:  # the next step raises it
            return False

    @override
    def start(self) -> None:
        """Start the thread that renews the lease, unless it has been started."""
        if self._thread is None:
            _open.add(self)
        super().start()

    @override
    def _mark_the_end(self) -> None:
        _open.discard(self)
        with suppress(OSError):
            if self._has_ended and self.outcome and self._may_hold():
                ownership.write_owner(self._folder, ownership.read_owner(self._folder)._replace(outcome=self.outcome))
        if self._has_ended and self._held:
            self._release_all(self._held)
