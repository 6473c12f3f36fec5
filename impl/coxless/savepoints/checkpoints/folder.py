"""A folder of checkpoints: which one is resumed, and when one is committed.

Each machine writes its part, and then looks for the others. The last to finish sees them all, writes the weights and
the manifest, and prunes. All of that follows from the parts, so anybody may do it, also twice.

What a job does if the newest checkpoint:

- has all parts, and a damaged manifest or none: it commits the checkpoint, and resumes from it.
- has only some parts: it warns, leaves them, and takes the next older checkpoint. Without one it ends.
- has no whole part: it deletes the checkpoint, and takes the next older one.
- has a damaged or missing slot: it warns, and takes the next older one. It fails if none is whole.
- has weights that are missing, of another size, or with NaN: it warns, and resumes from it.
- has a newer format, cannot be read, or is one of `DataParallel`: it fails.

An older checkpoint that is damaged or unreadable gets only a warning. An unreadable one is never deleted.
"""

import logging
import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from coxless.errors import CheckpointError, CorruptStateError
from coxless.savepoints.checkpoints import catalogue, legacy, stored_slots
from coxless.savepoints.checkpoints.bases import FROZEN, StoredBases
from coxless.savepoints.checkpoints.catalogue import Found, Step, folder_of, ranks_of, slots_of, step_of
from coxless.savepoints.checkpoints.manifest import Manifest, Saved
from coxless.savepoints.checkpoints.parts import PartWriter
from coxless.savepoints.checkpoints.pruning import Pruner
from coxless.savepoints.checkpoints.rollbacks import chosen, step_in, to_checkpoint, to_own_file
from coxless.savepoints.entropy import Entropy
from coxless.savepoints.images import File
from coxless.savepoints.interval import FaultHistory
from coxless.savepoints.progress import expect
from coxless.savepoints.slots import Base, Reader
from coxless.storage import disks, files, requirements, rollbacks
from coxless.storage.files import Place
from coxless.storage.folder import CheckpointFolder
from coxless.storage.ownership import OWNER, Owner, read_owner, write_owner
from coxless.storage.recognition import MANIFEST, STEP

logger = logging.getLogger(__name__)


class Checkpoint(NamedTuple):
    """A committed checkpoint."""

    name: str
    """Its path in the folder."""
    saved: Saved
    parts: tuple[range, ...]
    """The ranks of each machine that had the savepoint."""
    entropy: Entropy = ()
    faults: FaultHistory = FaultHistory()


def unreadable(path: Place, error: OSError) -> str:
    """The message for a checkpoint whose storage fails, which says nothing about its integrity."""
    return (
        f"the checkpoint {path} cannot be opened: {error}. Run the command again when the storage answers, or move "
        "that checkpoint out of the folder to resume the one before"
    )


class Folder(CheckpointFolder):
    """The checkpoints of one job with savepoints, as one machine sees them."""

    def __init__(self, place: Place, run_id: str) -> None:
        super().__init__(place)
        self.job = os.urandom(8).hex()
        """Set it to the same on all machines. The run id does not do: a job that is submitted again has the same."""
        self.crew = ""
        """See `Owner.crew`."""
        self.acquire: Callable[[Callable[[], None]], None] = lambda progress: None
        """Called before the folder is taken over. It raises CheckpointError if that is not allowed."""
        self.fence: Callable[[], None] = lambda: None
        """Called before a write begins and before it counts. It raises CheckpointError if this machine is left out."""
        self.entropy: Entropy = ()
        """The job's, which each checkpoint records, as it does `faults`."""
        self.faults = FaultHistory()
        self.released = False
        """Whether elastic functions of an earlier release have left checkpoints, to be resumed if no other is."""
        self.incomplete: dict[Saved, list[range]] = {}
        """The checkpoints that `take` has passed over for lack of parts, each with those that it has."""
        self._run_id = run_id
        self._bases = StoredBases(place)
        self._writer = PartWriter(self, self._bases)
        self._pruner = Pruner(self, self._bases, self._steps)

    def take(
        self, passed_over: Mapping[str, str] = {}, progress: Callable[[], None] = lambda: None, resume_from: str = ""
    ) -> Checkpoint | None:
        """Make the folder, take it over from an earlier job, and return its newest checkpoint. One machine calls this.

        Args:
            passed_over: The names of checkpoints that `open_part` has found damaged, each with the reason.
            progress: As for `write_parts`: a checkpoint whose parts are whole may have to be committed.
            resume_from: The checkpoint to roll back to, unless the folder has seen this request before.

        Raises:
            CheckpointError: The job cannot continue from the checkpoints, or cannot write.
        """
        self.incomplete = {}
        try:
            try:
                known = self._check_owner()
            except CheckpointError:
                known = None
            if known is None:
                self.warn(self.check_mount())
                self.prepare()
                self.acquire(progress)
            damaged, names = set(known or ()), files.names_in(self.path)
            self.released = legacy.has_elastic(self.path)
            if not any(map(STEP.fullmatch, names)) and not self.released:
                legacy.refuse_others(self.path)
                if known is None and OWNER in names:
                    self.warn(f"there is no checkpoint to resume: an earlier job has left none in {self.path}")
            for name in passed_over:
                for found in Step(self.path, name.partition("/")[0], damaged).checked().found.values():
                    if found.name == name and not found.lacks_base:
                        damaged.update(found.manifest.parts if found.manifest else found.parts)
            if damaged != known or read_owner(self.path).ended:
                write_owner(self.path, Owner(self.job, self._run_id, tuple(sorted(damaged)), self.crew))
            steps = self._list(progress)  # only now: until the claim, another job could commit and prune
            if resume_from:
                self._roll_back(resume_from, steps, progress)
                steps = self._list(progress)
            newest = self._newest(steps, passed_over, progress)
            if known is None:  # later, it may be a write of another machine
                self._warn_of_damage(step for step in steps if newest and step.step < newest.saved.step)
                self._pruner.remove_debris(steps)
        except OSError as error:
            raise requirements.refusal(self.path, error) from error
        return newest

    def _roll_back(self, request: str, steps: list[Step], progress: Callable[[], None]) -> None:
        history, found = rollbacks.read(self.path), [each for step in steps for each in step.found.values()]
        before = rollbacks.latest(history)
        for step in steps:
            if step.step >= step_in(request):  # it is chosen, or has to be set aside
                step.checked()
        try:
            if (before.request, before.job) == (request, self.job):
                if not any(each.name == before.target and each.manifest for each in found):
                    self.record(history[:-1])  # reading it has shown the damage
                    raise ValueError("that checkpoint is damaged")
            elif any(each.request == request for each in history):
                self.warn(rollbacks.repetition(request, history))
            else:
                for each in found:
                    if each.saved.step == step_in(request) and each.is_uncommitted:
                        self._commit_if_whole(each, progress)
                target = chosen(request, found, before)
                self.record([*history, to_checkpoint(request, self.job, target, found, before)])
                self.warn(f"rolling back to step {target.saved.step}. The later checkpoints stay, and are set aside")
        except ValueError as error:
            raise rollbacks.refusal(request, self.path, error) from None

    def _commit_if_whole(self, found: Found, progress: Callable[[], None]) -> None:
        with suppress(ValueError, CorruptStateError):
            self._writer.commit(found, {}, progress)

    def keep_all(self, request: str) -> None:
        """Exempt the present checkpoints from pruning, since a Trainer rolls back. Raises as `write_parts` does."""
        history = rollbacks.read(self.path)
        found = [each for step in self._list() for each in step.checked().found.values() if each.manifest]
        self.record([*history, to_own_file(request, self.job, found, rollbacks.latest(history))])

    def check_shared(self) -> None:
        """Verify that this machine sees, and can write to, the folder that another machine has acquired for the job.

        Raises:
            CheckpointError: This machine sees another folder, or its mount delays writes.
            OSError: The storage fails.
        """

        def is_ours() -> bool:
            for folder in (self.path.parent, self.path) if isinstance(self.path, Path) else ():
                with suppress(OSError):
                    os.close(os.open(folder, os.O_RDONLY))  # NFS then asks its server
            with suppress(CheckpointError):
                self._check_owner()
                return True
            return False

        self.warn(self.check_mount())
        if not disks.poll(is_ours):
            raise CheckpointError(
                f"{self.path} is not the same folder on all machines, or another job has taken it over. Mount a "
                "shared file system there on each machine, or give all a URL such as s3://bucket/run"
            )
        try:
            requirements.probe(self.path)
        except OSError as error:
            if error.errno not in files.FULL:  # the next write makes room
                raise
        self.released = legacy.has_elastic(self.path)

    def newest_committed(self) -> Saved | None:
        """The newest whole checkpoint. It only reads. Raises OSError, or CheckpointError if the job is another."""
        for step in self._steps(files.names_in(self.path)):
            if whole := [each for each in step.checked().found.values() if each.manifest and not each.set_aside]:
                return max(whole, key=lambda each: each.order).saved
        return None

    def discard(self, saved: Saved) -> None:
        """Delete one savepoint. The caller has evidence that it is redundant. Raises as `write_parts` does."""
        found = self._find(saved)
        found.step.delete([found])
        self.prune_bases()

    def prune_bases(self) -> None:
        """Delete the frozen weights that no checkpoint needs. Raises as `write_parts` does."""
        self._pruner.prune_bases()

    def open_part(
        self, name: str, ranks: range, allocate: Callable[[int], int], progress: Callable[[], None] = lambda: None
    ) -> list[int]:
        """Return a verified descriptor of each of these ranks' slots, which the caller closes.

        Args:
            name: That of a `Checkpoint`.
            ranks: Any of its ranks.
            allocate: Returns a new descriptor with room for so many bytes. Slots at a URL are downloaded into these.
            progress: As for `write_parts`.

        Raises:
            ValueError: The checkpoint is damaged.
            OSError: The storage fails, which says nothing about the checkpoint.
        """
        try:
            step = Step(self.path, name.partition("/")[0], ()).checked()
            found = next((each for each in step.found.values() if each.name == name), None)
            if found is None or found.manifest is None:
                raise ValueError((found.damage if found else None) or step.damage or f"{MANIFEST} is missing")
            slots, descriptors = slots_of(found.manifest.parts), []
            expect(sum(found.manifest.files[slots[rank]].size for rank in ranks))
            with ExitStack() as opened:
                for slot in (slots[rank] for rank in ranks):
                    descriptors.append(
                        stored_slots.open_verified(step.path / slot, found.manifest.files[slot], allocate, progress)
                    )
                    opened.callback(os.close, descriptors[-1])
                opened.pop_all()
        except ValueError:
            read_owner(self.path)  # a disk that is no longer mounted is an outage
            raise
        return descriptors

    def open_base(self, base: Base, allocate: Callable[[int], int], progress: Callable[[], None]) -> File:
        """Return a verified copy of the base of a slot that `open_part` has given. Raises as that does."""
        return self._bases.load(base, allocate, progress)

    def write_parts(
        self,
        saved: Saved,
        parts: Mapping[range, Sequence[Reader]],
        *,
        progress: Callable[[], None],
        released: Callable[[], None],
        holds: bool = False,
        first_ranks: Mapping[Base, int] = {},
    ) -> str | None:
        """Write those of these parts that are not there yet. If no other is missing, commit, and return the location.

        The storage has then confirmed the size of each file of these parts. With a location it has also returned the
        manifest, and has all slots in it.

        Args:
            saved: The savepoint.
            parts: The slots of each part, by its ranks.
            progress: Called every few MiB. What it raises cancels the write, and propagates.
            released: Called exactly once, also after an error, when the slots are no longer read.
            holds: Keep the slots through the flush, at which a disk may turn out to be full.
            first_ranks: The lowest rank of the savepoint that is known to have each base. Only its part writes that.

        Raises:
            OSError: The storage is full, or fails. The newest whole checkpoint is still there.
            CheckpointError: The folder is gone or belongs to another job, or a slot has changed.
        """
        retention = self.retention
        try:
            with ExitStack() as holding:
                holding.callback(released)
                slots = {ranks: dict(zip(ranks, part, strict=True)) for ranks, part in parts.items()}
                holding.callback(slots.clear)
                # Files give the weights back from the page cache, while a bucket would have to send them.
                copied = holding.close if isinstance(self.path, Path) and not holds else lambda: None
                while True:
                    try:
                        found = self._complete(saved, slots, progress, copied, first_ranks)
                        break
                    except OSError as error:
                        if error.errno not in files.FULL or not self._pruner.make_room(saved, retention):
                            raise
                        if not slots and not self._written(self._find(saved)) >= parts.keys():
                            raise  # the next write has the room
        except (CorruptStateError, ValueError) as error:
            raise CheckpointError(f"the savepoint of step {saved.step} cannot be written: {error}") from error
        except FileNotFoundError:
            self._check_owner()  # a job that takes over deletes this write as debris: name the cause
            raise
        if not found.manifest:
            return None
        try:
            self._pruner.prune(found, retention, lambda each: self._commit_if_whole(each, progress))
        except (OSError, CheckpointError) as error:
            logger.warning(
                "the checkpoint %s is whole, but its folder cannot be tidied: %s. "
                "'coxless doctor --checkpoint FOLDER' tests the storage",
                found.location,
                error,
            )
        return str(found.location)

    def add_fingerprints(self, saved: Saved, ranks: range, content: bytes) -> None:
        """Write those of some ranks beside their checkpoint. Raises as `write_parts` does."""
        if self._find(saved).parts:  # another machine may have pruned it
            files.put(self.path / folder_of(saved), catalogue.fingerprints_of(saved, ranks), content)

    def fingerprints(self, name: str, ranks: range) -> list[bytes]:
        """What `add_fingerprints` has written for a part of these ranks, as far as it can be read."""
        found = []
        with suppress(OSError, ValueError):
            for file in files.names_in(self.path / name):
                if (named := catalogue.FINGERPRINTS.fullmatch(file)) and int(named[1]) in ranks:
                    found.append(files.read_metadata(self.path / name / file))
        return found

    def _written(self, found: Found) -> set[range]:
        return set(map(ranks_of, found.step.records(found.parts)))

    def _complete(
        self,
        saved: Saved,
        slots: Mapping[range, Mapping[int, Reader]],
        progress: Callable[[], None],
        copied: Callable[[], None],
        first_ranks: Mapping[Base, int],
    ) -> Found:
        """Write the parts that are missing, and commit if no other is."""
        if (found := self._find(saved)).manifest:
            return found
        self.fence()
        whole = [*map(ranks_of, found.step.records(each for each in found.parts if ranks_of(each) in slots))]
        if missing := {catalogue.new_part(saved, ranks): part for ranks, part in slots.items() if ranks not in whole}:
            self._writer.write(saved, missing, progress, copied, self.entropy, self.faults, first_ranks)
            found = self._find(saved, [*found.parts, *missing])
            if not found.manifest and (lost := missing.keys() - found.step.records(missing.keys() & found.parts)):
                raise OSError(
                    f"{found.step.path} has not kept what was written: {found.flaw or min(lost) + ' is gone'}"
                )
        if found.manifest:
            return found
        held = {rank: slot for part in slots.values() for rank, slot in part.items()}
        if self._writer.commit(found, {} if isinstance(self.path, Path) else held, progress):
            self._confirm(saved)
        return found

    def _confirm(self, saved: Saved) -> None:
        """Raise OSError unless the storage shows a checkpoint as a resume would need it."""
        if not disks.poll(lambda: self._find(saved).manifest):
            found = self._find(saved)
            reason = found.damage or found.step.damage or f"{MANIFEST} is missing"
            raise OSError(f"{found.step.path} has not kept what was written: {reason}")

    def _check_owner(self) -> set[str]:
        """Return the damaged parts. Raises CheckpointError unless the folder is this job's."""
        try:
            owner = read_owner(self.path)
        except FileNotFoundError:
            raise CheckpointError(
                f"{self.path / OWNER} is gone: the folder was deleted, or its disk is no longer mounted"
            ) from None
        if owner.job != self.job:
            raise owner.taken(self.path)
        return set(owner.damaged)

    def check_ownership(self) -> None:
        """Raise CheckpointError unless the folder is this job's, and this machine is still in the job."""
        self._check_owner()
        self.fence()

    def _find(self, saved: Saved, written: Iterable[str] = ()) -> Found:
        return Step(self.path, folder_of(saved), self._check_owner(), written).checked().of(saved)

    def _list(self, progress: Callable[[], None] = lambda: None) -> list[Step]:
        """All steps, the newest first. Neither an outage nor a stale listing can hide one."""
        steps = []
        for step in self._steps(files.fresh_names_in(self.path)):
            progress()
            steps.append(step)
        return steps

    def _steps(self, names: Sequence[str], skipped: Container[int] = ()) -> Iterator[Step]:
        """Read the steps in a listing of the folder, the newest first."""
        damaged, rollback = self._check_owner(), rollbacks.latest(rollbacks.read(self.path))
        for name in sorted(filter(STEP.fullmatch, names), key=step_of, reverse=True):
            if step_of(name) not in skipped:
                step = Step(self.path, name, damaged)
                if step.error is not None:
                    self._check_owner()  # in an outage, do not wait for each further step
                for found in step.found.values():
                    found.kept, found.set_aside = found.name in rollback.kept, found.name in rollback.set_aside
                yield step

    def _newest(
        self, steps: list[Step], passed_over: Mapping[str, str], progress: Callable[[], None]
    ) -> Checkpoint | None:
        damage = []
        for step in steps:
            if isinstance(step.error, OSError):
                raise CheckpointError(unreadable(step.path, step.error)) from step.error
            for found in sorted(step.checked().found.values(), key=lambda each: each.order, reverse=True):
                if found.set_aside:
                    continue
                try:
                    if found.name in passed_over:
                        raise ValueError(passed_over[found.name])
                    if manifest := found.manifest or self._writer.commit(found, {}, progress):
                        if step.damage and MANIFEST in step.sizes:
                            self.warn(f"the checkpoint {step.path} is committed anew from its parts: {step.damage}")
                        self._warn_of_weights(found, manifest)
                        parts = tuple(map(ranks_of, manifest.parts))
                        return Checkpoint(found.name, found.saved, parts, manifest.entropy, manifest.faults)
                    if found.damage or step.damage:
                        raise ValueError(found.damage or step.damage)
                except (ValueError, CorruptStateError) as error:
                    damage.append(self._pass_over(step, str(error)))
                    continue
                except OSError as error:
                    raise CheckpointError(unreadable(step.path, error)) from error
                if found.parts:
                    held = slots_of(records := step.records(found.parts))
                    self.incomplete[found.saved] = list(map(ranks_of, records))
                    lack = f"it has only {len(held)} of {found.saved.ranks} ranks"
                    if found.flaw:
                        lack += f", since {found.flaw}"
                    damage.append(f"{step.path.name}: {lack}")
                    self.warn(
                        f"the checkpoint {step.path} is incomplete: {lack}. If the job resumes an earlier step "
                        "although other machines have saved the rest, stop it and copy their folders into this one. "
                        "A job that passes the checkpoint's step deletes it"
                    )
            if step.damage and not step.found:
                damage.append(self._pass_over(step, step.damage))
        if any(each.set_aside for step in steps for each in step.found.values()):
            raise CheckpointError(
                f"{self.path} has no whole checkpoint but those that a rollback has set aside. Choose one with "
                "--resume-from ('coxless checkpoints' lists them), or give another folder"
            )
        if self.released:
            return None
        if damage and any(each.lacks_base for step in steps for each in step.found.values()):
            raise CheckpointError(
                f"no checkpoint in {self.path} can be read ({damage[0]}). Restore the files in {FROZEN}/, and delete "
                "any *.damaged there. If the script builds the same frozen weights, a run of the same job into an "
                "empty folder writes them again with its first checkpoint"
            )
        if damage:
            raise CheckpointError(
                f"no checkpoint in {self.path} can be read ({damage[0]}). To begin the training again, delete them or "
                "give another folder"
            )
        legacy.refuse_others(self.path)
        if steps:
            self.warn(f"there is no checkpoint to resume: {steps[0].path} was never completed")
        return None

    def _pass_over(self, step: Step, reason: str) -> str:
        self.warn(
            f"the checkpoint {step.path} is damaged and passed over: {reason}. 'coxless checkpoints' lists what is left"
        )
        return f"{step.path.name}: {reason}"

    def _warn_of_damage(self, older: Iterable[Step]) -> None:
        for step in older:
            reasons = [step.damage, *(each.damage for each in step.found.values())]
            if MANIFEST in step.sizes and (reason := next(filter(None, reasons), None)):  # else a prune was cut short
                self.warn(
                    f"the older checkpoint {step.path} is damaged: {reason}. 'coxless checkpoints' lists what is left"
                )

    def _warn_of_weights(self, found: Found, manifest: Manifest) -> None:
        if manifest.non_finite.nans:
            self.warn(f"the checkpoint {found.location} has NaN weights. --resume-from chooses an earlier one")
        for name in manifest.weights:  # a user may have moved them away, and no rank reads them
            if found.step.size_of(name, manifest.files[name].size) != manifest.files[name].size:
                self.warn(f"the weights {found.step.path / name} are missing or damaged. Resuming works")
