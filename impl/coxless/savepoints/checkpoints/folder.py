"""A folder of checkpoints: which one is resumed, how one is committed, and which ones stay.

Each write goes to a subfolder of its own, `savepoint-STEP.RANDOM`, so it never touches a whole checkpoint or the write
of another job. The manifest commits it. Only then are others deleted, and the suffix dropped.
"""

import logging
import os
import re
import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from coxless.errors import CheckpointError, CorruptStateError
from coxless.savepoints.checkpoints.files import Files, open_verified, put, sync_folder
from coxless.savepoints.checkpoints.manifest import MANIFEST, Manifest, NonFinite, Saved
from coxless.savepoints.checkpoints.weights import Weights
from coxless.savepoints.slots import Sealed

logger = logging.getLogger(__name__)

_NAME = re.compile(r"savepoint-(\d{9,})(\.[0-9a-f]{8})?")
_OWNER = ".owner"
"""This file names the one job that may write to the folder."""


class _Found(NamedTuple):
    """A subfolder that is named like a checkpoint."""

    path: Path
    step: int
    manifest: Manifest | Exception
    """Or why it cannot be read."""

    @property
    def is_debris(self) -> bool:
        """Whether it is a write that was never committed. Without a suffix it was whole once, and so is damaged."""
        return isinstance(self.manifest, FileNotFoundError) and bool(self.path.suffix)

    @property
    def order(self) -> tuple[int, int]:
        """The step and the tick."""
        return self.step, self.manifest.saved.tick if isinstance(self.manifest, Manifest) else -1


class Folder:
    """The checkpoints of one job. Its methods block for as long as the file system does; call one at a time."""

    def __init__(self, path: Path, run_id: str, *, keep: int = 3) -> None:
        """Nothing is read or written yet. `keep` is the number of checkpoints that stay."""
        if keep < 1:
            raise ValueError(f"keep is {keep}: at least 1 checkpoint has to stay")
        self.path = path
        self._keep = keep
        self._claim = f"{os.urandom(8).hex()} {run_id!a}\n".encode()  # a job that is submitted again has the same id
        self._damaged: set[Path] = set()
        self._left_out: set[str] = set()

    def open(self, ranks: int) -> tuple[Saved, list[int]] | None:
        """Make the folder, take it over from any other job, and open its newest whole checkpoint.

        Returns:
            The savepoint and a read-only descriptor of each rank's slot, which the caller closes. None if the folder
            has no checkpoint.

        Raises:
            CheckpointError: The job cannot continue from the checkpoints, or cannot write. The folder is not taken.
        """
        with ExitStack() as descriptors:
            try:
                self.path.mkdir(parents=True, exist_ok=True)
                newest = self._open_newest([each for each in self._list() if not each.is_debris], ranks, descriptors)
                put(self.path / _OWNER, self._claim)
                # Listed anew: until the claim, another job could commit its write and delete the earlier ones.
                for each in self._list():
                    if each.is_debris:  # it may take the room that the first write needs
                        self._delete(each.path)
            except OSError as error:
                raise CheckpointError(
                    f"no checkpoint can be written to {self.path}: {error}. Give a folder in which this user can "
                    "create and rename files"
                ) from error
            descriptors.pop_all()
        return newest

    def write(
        self, saved: Saved, slots: Sequence[Sealed], *, progress: Callable[[], None], released: Callable[[], None]
    ) -> Path:
        """Write a checkpoint, delete those that are too many, and return its folder.

        Args:
            saved: The savepoint.
            slots: Its slots, by rank.
            progress: Called every few MiB, and once after `released`. What it raises cancels the write, and propagates.
            released: Called exactly once, also after an error, when the slots are no longer read.

        Raises:
            OSError: The disk is full, or fails. The earlier checkpoints are still there.
            CheckpointError: The folder is gone or belongs to another job, or a slot has changed.
        """
        path = self.path / f"savepoint-{saved.step:09d}.{os.urandom(4).hex()}"
        files = Files(path, progress)
        try:
            try:
                self._check_owner()
                path.mkdir()
                non_finite = self._copy(saved, slots, files, progress)
            finally:
                released()
            manifest = Manifest(saved, non_finite, files.sync())
            progress()
            self._check_owner()
            put(path / MANIFEST, manifest.encoded())
            sync_folder(self.path)
        except BaseException as error:
            files.abandon()
            self._delete(path)
            if isinstance(error, FileNotFoundError):
                self._check_owner()  # a job that takes over deletes this write as debris: name the cause
            raise
        try:
            self._check_owner()
            self._prune(path, manifest)
            if not os.path.lexists(plain := path.with_suffix("")):
                path = path.rename(plain)
                sync_folder(self.path)
        except (OSError, CheckpointError) as error:
            logger.warning("the checkpoint %s is whole, but its folder cannot be tidied: %s", path, error)
        return path

    def _list(self) -> list[_Found]:
        """Return the subfolders, the newest first."""
        found = []
        for path in self.path.iterdir():
            if name := _NAME.fullmatch(path.name):
                try:
                    found.append(_Found(path, int(name[1]), Manifest.decoded((path / MANIFEST).read_bytes())))
                except (OSError, ValueError, CheckpointError) as error:
                    found.append(_Found(path, int(name[1]), error))
        return sorted(found, key=lambda each: each.order, reverse=True)

    def _open_newest(self, found: list[_Found], ranks: int, descriptors: ExitStack) -> tuple[Saved, list[int]] | None:
        damage = []
        for path, _, manifest in found:
            try:
                if isinstance(manifest, Exception):
                    raise manifest
                slots = _open_slots(path, manifest, descriptors)
            except CheckpointError as error:
                way_out = f"Use --ranks {manifest.saved.ranks}" if isinstance(manifest, Manifest) else "Upgrade coxless"
                raise CheckpointError(
                    f"the job cannot continue from {path}: {error}. {way_out}, or give another folder"
                ) from None
            except (OSError, ValueError) as error:
                logger.warning("the checkpoint %s is damaged and passed over: %s", path, error)
                self._damaged.add(path)
                damage.append(f"{path.name}: {error}")
                continue
            if manifest.non_finite.nans:
                logger.warning("the checkpoint %s has NaN weights. To continue from an earlier one, delete it", path)
            return manifest.saved, slots
        if damage:
            raise CheckpointError(
                f"no checkpoint in {self.path} can be read ({damage[0]}). To begin the training again, delete them or "
                "give another folder"
            )
        if other := max(self.path.glob("position-*"), default=None):
            raise CheckpointError(
                f"{self.path} holds checkpoints of DataParallel or @coxless.elastic, such as {other.name}, and this "
                "script cannot continue from those. Run the script that wrote them, or give another folder"
            )
        return None

    def _check_owner(self) -> None:
        try:
            claim = (self.path / _OWNER).read_bytes()
        except FileNotFoundError:
            raise CheckpointError(
                f"{self.path / _OWNER} is gone: the folder was deleted, or its disk is no longer mounted"
            ) from None
        if claim != self._claim:
            run = claim.decode("ascii", "replace").partition(" ")[2].strip()
            raise CheckpointError(
                f"another job (run {run}) has taken over {self.path}. Give each job a folder of its own"
            )

    def _copy(self, saved: Saved, slots: Sequence[Sealed], files: Files, progress: Callable[[], None]) -> NonFinite:
        """Write all that is read from the slots."""
        if len(slots) != saved.ranks:
            raise ValueError(f"a savepoint of {saved.ranks} ranks cannot have {len(slots)} slots")
        try:
            for rank, slot in enumerate(slots):
                files.create(_slot_name(rank)).write(slot.memory.numpy().data)
            weights = Weights(slots, progress)
            weights.write(files)
            non_finite = weights.non_finite()
            for slot in slots:  # a slot that was reused meanwhile would be a torn state with valid checksums
                Sealed(slot.descriptor, saved.number)
        except CorruptStateError as error:
            raise CheckpointError(f"the savepoint of step {saved.step} cannot be written: {error}") from error
        for key in sorted(weights.left_out.keys() - self._left_out):
            logger.warning("the weights in the checkpoints lack %r: %s. Resuming works", key, weights.left_out[key])
            self._left_out.add(key)
        return non_finite

    def _prune(self, written: Path, manifest: Manifest) -> None:
        """Delete debris, and earlier checkpoints. Later ones are damaged, and stay until the job has passed them."""
        step = manifest.saved.step
        whole = {written: manifest}
        doomed = []
        for each in self._list():
            if each.is_debris:
                doomed.append(each.path)
            elif each.step > step or each.path == written:
                continue
            elif each.path in self._damaged or isinstance(each.manifest, FileNotFoundError | ValueError):
                doomed.append(each.path)
            elif isinstance(each.manifest, Manifest):  # else it may be whole: the disk has failed, or the format is new
                whole[each.path] = each.manifest
        by_step: dict[int, Path] = {}
        for path, there in whole.items():
            by_step.setdefault(there.saved.step, path)
        least_diverged = min(whole, key=lambda path: whole[path].non_finite)  # of equals, the newest
        if least_diverged != written:
            logger.warning("the weights of step %d have NaN or infinity, so %s is kept", step, least_diverged)
        kept = {*list(by_step.values())[: self._keep], least_diverged}
        for path in [*doomed, *(whole.keys() - kept)]:
            self._delete(path)

    def _delete(self, path: Path) -> None:
        try:
            if path.is_symlink():  # its target is not ours
                path.unlink()
            else:
                (path / MANIFEST).unlink(missing_ok=True)  # first, so that half a checkpoint never counts
                shutil.rmtree(path)
        except OSError as error:
            if os.path.lexists(path):
                logger.warning("%s cannot be deleted: %s", path, error)
                return
        self._damaged.discard(path)


def _slot_name(rank: int) -> str:
    return f"rank{rank}.slot"


def _open_slots(path: Path, manifest: Manifest, descriptors: ExitStack) -> list[int]:
    """Verify a checkpoint, and open its rank files until `descriptors` closes. Raises OSError or ValueError."""
    others = dict(manifest.files)
    slots = []
    with ExitStack() as opened:
        for name in map(_slot_name, range(manifest.saved.ranks)):
            slots.append(open_verified(path / name, others.pop(name)))
            opened.callback(os.close, slots[-1])
        descriptors.push(opened.pop_all())
    for name, checksum in others.items():
        try:
            os.close(open_verified(path / name, checksum))
        except (OSError, ValueError) as error:  # a user may have moved them away, and no rank reads them
            logger.warning("the weights in %s are damaged: %s. Resuming works", path, error)
    return slots
