"""The checkpoint folder of one rank of `DataParallel`: what it resumes, commits and deletes there."""

import json
import logging
import math
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from errno import ENOENT, ESTALE
from functools import partial
from pathlib import Path
from typing import Any, override

from coxless._internal.pytorch import serialization
from coxless.errors import CheckpointError, StateMismatchError
from coxless.protocol.text import printable
from coxless.runtime.config import Settings
from coxless.storage import disks, files, requirements, rollbacks
from coxless.storage.folder import CheckpointFolder
from coxless.storage.objects import Url, locate
from coxless.storage.ownership import Owner
from coxless.storage.recognition import FROZEN, STEP
from coxless.storage.retention import KEEP, least_diverged
from coxless.training.restart import checkpoint_file, resharding
from coxless.training.restart.catalogue import FILE, Catalogue, Checkpoint, folder_of_shard, listed, name_of, shards_in
from coxless.training.restart.checkpoint_file import Tree, outline, read, unless_damaged, verify
from coxless.training.restart.frozen import Bases
from coxless.training.restart.lease import FolderLease, Job
from coxless.training.restart.mount import COMPUTING, SLOW, Errand, doing
from coxless.training.restart.non_finite import NonFinite, non_finite
from coxless.training.restart.places import as_outage, fresh_names_in
from coxless.training.state.structure import Words, differences

logger = logging.getLogger(__name__)

BEGAN = "began"
"""The key, in a checkpoint's "set_up", of the description of the model and optimizer before the first loop."""
_SOURCE = "read_from"
_OF_ELASTIC_SHARDS = re.compile(r"position-\d+-[0-9a-f]+")
_RUNS = ".runs"
"""The file that lists the run ids that have written to the folder, one per line. Only the last may write.

Up to 0.6.0 it is the only record of which job owns the folder. It also tells a joining rank that its job has lost the
folder.
"""
_MOST_RUNS = 100
_FIRST_LOOK = 1.0
"""Seconds that the constructor waits for the file system."""


class Checkpoints(CheckpointFolder):
    """A folder of checkpoints, with one file for `torch.load` for each saved global step. See `catalogue`.

    A crash at any moment leaves the earlier checkpoints intact, and checksums reveal later damage. In object storage a
    manifest follows the file, and only then is anything deleted.

    The newest finite checkpoint is never deleted or replaced for one with NaN or infinity in its parameters or in the
    state of its optimizer. It stays in addition to the `keep` newest. If none is finite, the least diverged one stays.

    Its methods block for as long as the file system does: call them on a daemon thread, through an `Errand`.

    `torch.distributed.checkpoint` would unpickle its metadata, and read a damaged file without an error.
    """

    def __init__(
        self, folder: str | os.PathLike[str] | Url, *, keep: int = KEEP, shard: tuple[int, int] = (0, 0)
    ) -> None:
        """Use `folder` for checkpoints, after a check that it is not a file. Nothing is written yet.

        Args:
            folder: A path or a URL. It is created when it is needed.
            keep: The number of checkpoints to keep.
            shard: This rank's index and the size of its replica, if the model is sharded. It then has a subfolder.

        Raises:
            ValueError: `keep` is below 1, the folder is a file, or its URL cannot be used.
        """
        if keep < 1:
            raise ValueError(f"keep is {keep}: at least 1 checkpoint has to stay")
        self.root, self._shard = locate(folder), shard
        is_file = Errand(self.root.is_file) if isinstance(self.root, Path) else None
        if is_file and is_file.wait(_FIRST_LOOK) and is_file.result():
            raise ValueError(f"checkpoint is {str(self.root)!r}: this is a file, and a folder is needed")
        super().__init__(folder_of_shard(self.root, *shard))
        self.keep, self._bases, self.lease = keep, Bases(self), FolderLease(self.path)
        self.lease.rivals = self._rivals
        self._job: Job | None = None
        """The job that this rank is in. None for a folder that no job owns, such as a rescue folder."""
        self._replaces: list[str] | None = []
        """The content of `.runs` with which this job may acquire the folder although its run id is already listed.

        None allows any content, for a job that is starting.
        """
        self._request = ""
        """The value of `--resume-from`, until the folder is known to have applied it."""
        self._is_checked = False
        self._warning: str | None = None
        """The warning about the folder's mount, if any. The rank that acquires the folder logs it."""
        self._counted: dict[int, tuple[int, NonFinite]] = {}
        """By global step, a file's mtime and its counts of NaN and infinity, so that it is not read again."""

    # -- owning the folder

    def join(self, job: Job, *, begins: bool) -> None:
        """Record which job this rank is in. The job's three lowest ranks also start to renew a lease on the folder.

        The call does no I/O. `begins` means that the job is starting: no rank has the training state yet.
        """
        if self._job is None:
            self._request = Settings().resume_from()
        self._job, self._replaces = job, None if begins else self._replaces
        self.lease.follow(job)

    def open(self) -> None:
        """Test the folder. A starting job also waits until no other job uses it, and its lowest rank acquires it.

        Call `join` first, which says whether the job is starting.

        Raises:
            OSError: The folder cannot be written to.
            CheckpointError: The folder is unfit for checkpoints, another job uses it, or `--resume-from` does not fit.
        """
        assert self._job is not None
        self._check_once()
        if self._replaces is None and self._job.place == 0:
            self._take()
        elif self._replaces is None:
            self.lease.await_others()
            self._refuse_savepoints()
            self._replaces = self._runs()

    def _take(self) -> None:
        """Acquire the folder for this job, unless the job already owns it. Without a `join` before, do nothing.

        Raises OSError if it cannot be written to, and CheckpointError if it is unfit or another job uses it.
        """
        if self._job is None:
            return
        self._check_once()
        self.warn(self._warning)
        run, runs = self._job.run, self._runs()
        if run in runs and self._replaces not in (None, runs):
            self._refuse_later_run(runs)
        if is_new := self.lease.acquire(self._refuse_savepoints):
            runs = self._runs()
            self._remove_debris(math.inf)  # partial files may fill the space that the first write needs
        if runs[-1:] != [run]:
            self._put(_RUNS, "\n".join([*runs, run][-_MOST_RUNS:]))
        self._replaces = []
        if self._request and self._shard[0] == 0:
            self._roll_back(self._job, is_new=is_new)

    def _roll_back(self, job: Job, *, is_new: bool) -> None:
        """Apply `--resume-from` to the files of all shards. Until it is recorded, ranks see only its target."""
        catalogue = Catalogue(self.root, listing=fresh_names_in)
        if catalogue.is_pending(self._request):
            target = self._resumable(catalogue)[0]
            if damage := unless_damaged(lambda: verify(target.shards()))[1]:
                raise rollbacks.refusal(self._request, self.root, f"that checkpoint is damaged ({damage})")
            self.record(catalogue.roll_back(self._request, job.name, target), self.root)
            self.warn(f"rolling back to step {target.position}. The checkpoints that would win over it are set aside")
        elif is_new:
            self.warn(rollbacks.repetition(self._request, catalogue.history))
        self._request = ""

    def _rivals(self) -> list[Path | Url]:
        """The folders in which the first ranks of other layouts keep their leases."""
        shards = shards_in(listed(self.root)) if self._shard[0] == 0 else []
        return [folder_of_shard(self.root, *each) for each in shards if each[0] == 0 and each != self._shard]

    def _check_once(self) -> None:
        if not self._is_checked:
            if self.root.name.startswith("shard-"):
                requirements.refuse_part(self.root)
            doing("looking at its mount")
            self.allow_delayed_writes = Settings().allow_delayed_writes()
            self._warning = self.check_mount()
            self.check()
            self._is_checked = True

    def _refuse_savepoints(self) -> None:
        """Raise CheckpointError if the folder has checkpoints of `coxless.savepoints`, and none of `DataParallel`.

        `DataParallel` cannot read that format, and starting from scratch beside them would hide the user's mistake.
        """
        other = max(filter(STEP.fullmatch, listed(self.root)), default=None)
        if other and not Catalogue(self.root).all:
            raise CheckpointError(
                f"{self.root} holds checkpoints of a job with savepoints, such as {other}, and DataParallel cannot "
                "continue from those. Run the script that wrote them, or give another folder"
            )

    def check(self) -> None:
        """Create the folder, and test it with a small file: write, list, read, rename (not at a URL) and delete it.

        Raises:
            OSError: One of those operations fails.
            CheckpointError: Files cannot be renamed, a URL names a file, or the folder is one savepoint checkpoint.
        """
        self._runs()
        doing("trying it with a small file", SLOW)
        self.prepare()
        if isinstance(self.path, Path):  # savepoints never replace a file, and so need no rename
            doing("renaming a file")
            if refusal := files.try_rename(self.path):
                raise CheckpointError(
                    f"no checkpoint can be saved in {printable(str(self.path))}: files cannot be renamed there "
                    f"({refusal}), as in most buckets under Mountpoint for S3. Give the bucket's URL instead, such as "
                    "s3://bucket/folder"
                )

    def _runs(self) -> list[str]:
        doing(f"reading {_RUNS}", SLOW if isinstance(self.path, Url) else None)
        try:
            return (self.path / _RUNS).read_bytes().decode("ascii", errors="ignore").splitlines()
        except FileNotFoundError:
            return []

    @override
    def check_ownership(self) -> None:
        """Raise unless this job still owns the folder."""
        if self._job is not None:
            self._refuse_later_run(self._runs())
            self.lease.check()
        doing("committing a file", SLOW)

    def _refuse_later_run(self, runs: list[str]) -> None:
        if self._job is not None and runs and runs[-1] != self._job.run:
            raise Owner(run=runs[-1]).taken(self.path)

    def _put(self, name: str, text: str) -> None:
        doing(f"writing {name}", SLOW if isinstance(self.path, Url) else None)
        files.put(self.path, name, text.encode("ascii"))

    # -- writing

    def write(self, state: Mapping[str, Any], trains: Words) -> None:
        """Write a checkpoint, and delete the older ones beyond `keep`.

        If the folder has a checkpoint of the same step with fewer NaN or infinite values, it only logs a warning.

        Args:
            state: The training state, as `DataParallel.state_dict` returns it.
            trains: A description of the model and the optimizer (`Structure.fixed`), which must match at a resume.

        Raises:
            OSError: The disk is full, or the folder cannot be written to. The earlier checkpoints are still there.
            CheckpointError: The folder is unfit for checkpoints, or belongs to another job.
        """
        position = int(state["position"])
        self._take()  # also finds an outage before the state is sent
        if self._request and self._pending(Catalogue(self.root, self._shard)):
            raise OSError("the first shard has not yet set the later checkpoints aside")
        doing("checking the state", COMPUTING)
        own = non_finite(state)
        if own.values and (there := self._non_finite_at(position)) and there < own:
            logger.warning(
                "the state of position %d has NaN or infinity, and does not replace its checkpoint", position
            )
            return
        content = {"trains": trains, **state, "non_finite": [*own]}
        if self._job is not None:  # a rescued file has to stand alone
            content = self._bases.taken_out(content, self._shard[1] or 1)
        self._bases.confirm(content)  # since the commit may replace a file of this step
        self._commit(content, own)
        self._bases.confirm(content)  # since the clean-up deletes earlier ones
        try:
            self._clean_up(position, own)
            if FROZEN in (names := listed(self.path)):
                self._bases.prune(self._files_in(names), [content.get(FROZEN, {}).get("file")])
        except (OSError, CheckpointError, MemoryError) as error:
            logger.warning("an earlier checkpoint cannot be deleted: %s", error)

    def _commit(self, content: Tree, own: NonFinite) -> None:
        position, size = int(content["position"]), None
        path = self.path / f"{name_of(position)}.pt"
        try:
            doing("making a file", SLOW if isinstance(path, Url) else None)
            if isinstance(path, Path):
                path.parent.mkdir(parents=True, exist_ok=True)
            with self.committing(path) as file:
                checkpoint_file.write(content, file, path.name)
                size = file.tell()
                if isinstance(path, Path):
                    file.flush()
                    self._counted[position] = os.fstat(file.fileno()).st_mtime_ns, own
        except OSError as error:
            if isinstance(path, Url) and size is not None:
                with suppress(OSError, CheckpointError):  # else it stays without a manifest, and is not counted
                    # The size alone is no proof: the object may be a valid one that the upload was to replace.
                    if files.size_of(path) not in (None, size) and _count_in(self.path, position) is None:
                        self._delete(position)
            if isinstance(path, Url) or error.errno not in (ENOENT, ESTALE) or not self._is_overtaken(position, own):
                raise
            disks.sync_folder(path.parent)  # NFS may have lost only the reply to this rank's own rename
        if isinstance(path, Url):
            self._put(f"{name_of(position)}.json", json.dumps({"format": checkpoint_file.FORMAT, "non_finite": own}))

    def _is_overtaken(self, position: int, own: NonFinite) -> bool:
        """Whether the folder has a checkpoint of step `position` or later with no more NaN and infinity than `own`.

        `own` has the counts of a state whose temporary file has vanished while this rank wrote it. If True, that is no
        failure: the rank that saved the other checkpoint has deleted the file. Raises if this job has lost the folder.
        """
        self.check_ownership()  # a job that acquires the folder also deletes partial files
        later = (self._non_finite_at(each) for each in self.positions() if each >= position)
        return any(there and there <= own for there in later)

    # -- deleting

    def _clean_up(self, saved: int, own: NonFinite) -> None:
        """Deletes the checkpoints up to step `saved`, except the `keep` newest and the one with fewest NaN or infinity.

        `own` has those counts for the checkpoint of step `saved`. Later checkpoints stay: they are damaged, diverged,
        or from an earlier run. Those of other layouts go once this layout has `keep` later ones.
        """
        catalogue = Catalogue(self.root, self._shard)
        names = [each[0] for each in catalogue.files.get(self._shard, ())]
        positions = [each for each in _positions_in(names) if each <= saved]

        def counts() -> Iterator[tuple[int, NonFinite]]:
            yield saved, own
            yield from ((each, there) for each in positions if (there := self._non_finite_in_all_files(each)))

        if (best := least_diverged(counts())) != saved:
            logger.warning(
                "the checkpoint of position %d has NaN or infinity in its parameters or its optimizer, so that of "
                "position %d is kept",
                saved,
                best,
            )
        newest = self.retention.survivors({each: each for each in self._complete(names) if each in positions})
        oldest, kept = min(newest) if len(newest) == self.keep else 0, rollbacks.latest(catalogue.history).kept
        for shard, held in catalogue.files.items():
            is_own, folder = shard == self._shard, folder_of_shard(self.root, *shard)
            doomed = [each for each in _positions_in([file[0] for file in held]) if each < oldest]
            doomed = [each for each in doomed if each != best and name_of(each) not in kept]
            if doomed and (is_own or (self._shard[0] == 0 and not own.values)):
                layout = self if is_own else Checkpoints(folder)
                for position in doomed:
                    layout._delete(position)
                if not is_own:
                    layout._bases.prune(layout._files_in(listed(folder)))
        self._remove_debris(saved)

    def _files_in(self, names: list[str]) -> list[Path | Url]:
        return [self.path / name for name in names if FILE.fullmatch(name) and name.endswith(".pt")]

    def _delete(self, position: int) -> None:
        doing(f"deleting {name_of(position)}.pt", SLOW)
        for extension in ("json", "pt") if isinstance(self.path, Url) else ("pt",):
            files.remove(self.path / f"{name_of(position)}.{extension}")
        self._counted.pop(position, None)

    def _remove_debris(self, up_to: float) -> None:
        """Delete what killed writers have left of the checkpoints up to step `up_to`, and if that is all, of bases."""

        def is_abandoned(name: str) -> bool:
            if found := FILE.fullmatch(name):
                return found[3] == "pt" and int(found[2]) <= up_to
            return name.startswith(f"{FROZEN}/") and up_to == math.inf

        doing("deleting what killed writers have left", SLOW)
        self.remove_unfinished(is_abandoned, [FROZEN])

    def _complete(self, names: list[str]) -> list[int]:
        """Return the steps of the completely written checkpoints in the folder listing `names`, the highest first.

        At a URL, that requires the `.json` manifest, which is written after the upload. Only these count for `keep`.
        """
        extension = "pt" if isinstance(self.path, Path) else "json"
        return [each for each in _positions_in(names) if f"{name_of(each)}.{extension}" in names]

    def _non_finite_at(self, position: int) -> NonFinite | None:
        """Return the counts of NaN and infinity in the checkpoint of a step; None if it is found damaged or gone.

        The file is read only if the counts are neither cached nor in its `.json` manifest. Raises OSError or
        OutageError if the storage fails, since the checkpoint may then be valid.
        """
        path = self.path / f"{name_of(position)}.pt"
        doing(f"looking at {path.name}")
        with suppress(FileNotFoundError, ValueError), as_outage(path):
            if isinstance(path, Url):
                return NonFinite(*json.loads((self.path / f"{name_of(position)}.json").read_bytes())["non_finite"])
            changed = path.stat().st_mtime_ns
            if position not in self._counted or self._counted[position][0] != changed:
                if (counted := _count_in(self.path, position)) is None:
                    return None
                self._counted[position] = changed, counted
            return self._counted[position][1]
        return _count_in(self.path, position)

    def _non_finite_in_all_files(self, position: int) -> NonFinite | None:
        """As `_non_finite_at`. `ShardCheckpoints` overrides this to add up the files of all shards."""
        return self._non_finite_at(position)

    # -- resuming

    def positions(self) -> list[int]:
        """Returns the global steps of this rank's files, the highest first. Raises CheckpointError."""
        catalogue = Catalogue(self.root, self._shard)
        found = _positions_in([each[0] for each in catalogue.files.get(self._shard, ())])
        return [] if self._pending(catalogue) else found

    def _pending(self, catalogue: Catalogue) -> str:
        """The value of `--resume-from`, if the folder has not applied it."""
        return self._request if catalogue.is_pending(self._request) else ""

    def _resumable(self, catalogue: Catalogue) -> list[Checkpoint]:
        try:
            return catalogue.resumable(self._pending(catalogue))
        except ValueError as error:
            raise rollbacks.refusal(self._request, self.root, error) from None

    def furthest(
        self, trains: Words, *, beyond: int = -1, below: float = math.inf, began: Words | None = None
    ) -> Tree | None:
        """Load this rank's part of the undamaged checkpoint with the highest global step, whatever its layout.

        One with NaN in its trained parameters is passed over with a warning, if an earlier one has none.

        Args:
            trains: A description of this model and optimizer (`Structure.fixed`), which the checkpoint's must equal.
            beyond: Only checkpoints after this global step count.
            below: Only checkpoints before this global step count.
            began: `trains` as it was before this script's first loop. A script may change its model between loops, so
                a checkpoint of a script that began alike is returned too, for `refuse_another_model`.

        Returns:
            The state that was saved; None if there is no usable checkpoint between `beyond` and `below`.

        Raises:
            StateMismatchError: The checkpoint is one of another model, or cannot be cut as this model is.
            CheckpointError: `beyond` is negative, and the checkpoints that count are all damaged. Or a later version
                of coxless has written them.
            OutageError: The storage fails, or its listing is stale.
        """
        catalogue, failed, diverged = Catalogue(self.root, self._shard, fresh_names_in), "", None
        for checkpoint in self._resumable(catalogue):
            if checkpoint.position <= beyond and diverged is None:
                return None
            if checkpoint.position >= below:
                continue
            saved, damage = unless_damaged(partial(self._load, checkpoint, trains, began))
            if saved is None:
                logger.warning("the checkpoint %s is damaged and passed over: %s", checkpoint, failed := damage)
            elif (saved.pop("non_finite", None) or non_finite(saved))[0]:
                diverged = diverged or saved
            else:
                if diverged:
                    told = "the checkpoints in %s after position %d, up to %d, have NaN weights and are passed over"
                    logger.warning(told, self.path, checkpoint.position, diverged["position"])
                return serialization.with_subclasses(saved) if checkpoint.position > beyond else None
        if diverged:
            return serialization.with_subclasses(diverged)
        if not failed and any(map(_OF_ELASTIC_SHARDS.fullmatch, catalogue.names)):
            raise StateMismatchError(
                f"the checkpoints in {self.root} are sharded: start the job with 'coxless run --sharded', or give "
                "another folder"
            )
        if beyond < 0 and (failed or (catalogue.set_aside and below == math.inf)):
            failed = failed or "a rollback has set them aside, so choose one with --resume-from"
            raise CheckpointError(
                f"no checkpoint in {self.root} can be read: {failed}. Copy back what is missing, such as {FROZEN}/ "
                "or a shard. To begin the training again, delete them or give another folder"
            )
        return None

    def _load(self, checkpoint: Checkpoint, trains: Words, began: Words | None) -> Tree:
        own = checkpoint.size == self._shard[1] and checkpoint.file_in(self.path)
        # A script that has begun alike has the same layout, even if it has changed its model since.
        fits = own and ((began and own.get("set_up", {}).get(BEGAN) == began) or self._fits(own))
        saved = own if own and fits else resharding.merged(checkpoint.shards(), strict=True)
        record = saved.get("set_up", {})
        if saved is not own:
            saved["trains"] = resharding.in_terms_of(trains, saved["trains"])
            if began and record.get(BEGAN):
                record[BEGAN] = resharding.in_terms_of(began, record[BEGAN])
        saved[_SOURCE] = str(checkpoint)
        if began is None or record.get(BEGAN) != began:
            refuse_another_model(saved, trains)
        if began is None or "final" in saved:  # its "trains" is of the script's end, and not of this state
            del saved[_SOURCE]
        loaded: Tree = read(saved if saved is own else self._own_part(saved))
        return loaded

    def _fits(self, saved: Tree) -> bool:
        """Whether the outline of this rank's own file has its part of the state."""
        return True

    def _own_part(self, whole: Tree) -> Tree:
        """Return this rank's part of the outline of a whole state."""
        return whole


def _positions_in(names: list[str]) -> list[int]:
    found = (each for each in map(FILE.fullmatch, names) if each and each[1] == name_of(int(each[2])))
    return sorted({int(each[2]) for each in found}, reverse=True)


def refuse_another_model(saved: Mapping[str, Any], trains: Words) -> None:
    """Raise StateMismatchError if `saved` is from `Checkpoints.furthest`, and is not of the model `trains`."""
    if _SOURCE in saved and list(saved["trains"].items()) != list(trains.items()):
        raise StateMismatchError(
            f"the checkpoint {saved[_SOURCE]} is one of another model: {differences(trains, saved['trains'])}. "
            "Give another folder, or build the model that was saved"
        )


def _count_in(folder: Path | Url, position: int) -> NonFinite | None:
    """Verify a checkpoint file and return its counts of NaN and infinity; None if it is damaged or gone.

    Raises OutageError if the storage fails, since the checkpoint may then be valid.
    """

    def count() -> NonFinite:
        if "non_finite" not in (saved := outline(folder / f"{name_of(position)}.pt")):
            return non_finite(read(saved))
        verify(saved)
        return NonFinite(*saved["non_finite"])

    try:
        return unless_damaged(count)[0]
    except MemoryError as error:
        raise OSError(f"the checkpoint of position {position} cannot be read: {error!r}") from error
