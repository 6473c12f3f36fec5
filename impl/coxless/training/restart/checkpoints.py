"""Reads and writes the checkpoints of `DataParallel`, in a folder or at a URL. An incomplete file never counts.

Format:
    - `position-POSITION.pt`: a whole state for `torch.load`, with its `format` and a `digest`.
    - `position-POSITION.json`: only at a URL, once the storage has confirmed the size of that file. A file without one
      is resumed if its digest is right, but does not count for `keep`.
    - `.owner`, `.lease-*`: as with savepoints. The three lowest participants and the writer each renew a lease.
    - `.runs`: the run ids that have acquired the folder, one per line. Only the last may write, in any release.

    A resume needs no file that begins with a dot. A folder that has only checkpoints of savepoints is refused.
"""

import cmath
import json
import logging
import math
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from errno import EINVAL, ENOENT, ENOSYS, ENOTSUP, EOPNOTSUPP, EPERM, ESTALE, EXDEV
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.pytorch import serialization
from coxless._internal.pytorch.private import tree_leaves
from coxless._internal.trees.subclasses import plain_tensors
from coxless.errors import CheckpointError, StateMismatchError
from coxless.protocol.text import printable
from coxless.runtime.config import Settings
from coxless.storage import disks, files, mounts, requirements
from coxless.storage.flushing import flush
from coxless.storage.objects import Url, locate
from coxless.storage.ownership import Owner
from coxless.storage.recognition import STEP
from coxless.training.restart.lease import FolderLease, Job
from coxless.training.restart.mount import COMPUTING, SLOW, Errand, InPieces, doing
from coxless.training.restart.places import OutageError, as_outage, fresh_names_in, names_in
from coxless.training.state.structure import Words, differences
from coxless.training.state.transfer import digest_of

logger = logging.getLogger(__name__)

FORMAT = 1
"""The version of the files. Increase it when earlier versions of this library could misread a file."""
BEGAN = "began"
"""The key, in a checkpoint's "set_up", of the description of the model and optimizer before the first loop."""
_SOURCE = "read_from"
_NAME = re.compile(r"position-(\d{9,})\.pt")
_MANIFEST = re.compile(r"position-(\d{9,})\.json")
_SHARD = re.compile(r"shard-\d+-of-(\d+)")
_PARTIAL = ".partial-"
"""The prefix of the files that are being written."""
_ABANDONED = 600.0
"""Seconds without a change after which the process that wrote a partial file counts as dead."""
_RUNS = ".runs"
"""The file that lists the run ids that have written to the folder, one per line. Only the last may write.

Up to 0.6.0 it is the only record of which job owns the folder. It also tells a joining rank that its job has lost the
folder.
"""
_MOST_RUNS = 100
_NO_RENAME = (ENOSYS, ENOTSUP, EOPNOTSUPP, EPERM, EXDEV, EINVAL)
"""The errnos with which file systems refuse a rename."""
_FIRST_LOOK = 1.0
"""Seconds that the constructor waits for the file system."""


class NonFinite(NamedTuple):
    """The counts of NaN and infinity in a state. Fewer is better: 0 is not required, as -inf may be on purpose."""

    nans: int
    """The NaNs in the parameters that are trained."""
    values: int
    """The NaNs and infinities in all parameters and in the state of the optimizer."""


class Checkpoints:
    """A folder of checkpoints, with one file for `torch.load` for each saved global step.

    A checkpoint is written under a temporary name, flushed and renamed. So a crash at any moment leaves the earlier
    ones intact. A checksum in the file reveals later damage.

    Object storage has no rename. There a manifest follows the file, and only then is anything deleted. A file without
    one is read if its digest is right, so that a checkpoint can be copied there from a disk.

    The newest finite checkpoint is never deleted or replaced for one with NaN or infinity in its parameters or in the
    state of its optimizer. It stays in addition to the `keep` newest. If none is finite, the least diverged one stays.

    Its methods block for as long as the file system does: call them on a daemon thread, through an `Errand`.

    This avoids `torch.distributed.checkpoint`, which reads a damaged file without an error. Also, the state of an
    optimizer comes back from it with other keys, so that the optimizer silently starts anew. Its strength is a state
    that is spread over ranks, and here each rank has all of it.
    """

    def __init__(self, folder: str | os.PathLike[str] | Url, *, keep: int = 3) -> None:
        """Use `folder` for checkpoints, after a check that it is not a file. Nothing is written yet.

        Args:
            folder: A path or a URL. It is created when it is needed.
            keep: The number of checkpoints to keep.

        Raises:
            ValueError: `keep` is below 1, the folder is a file, or its URL cannot be used.
        """
        if keep < 1:
            raise ValueError(f"keep is {keep}: at least 1 checkpoint has to stay")
        self.folder = locate(folder)
        is_file = Errand(self.folder.is_file) if isinstance(self.folder, Path) else None
        if is_file and is_file.wait(_FIRST_LOOK) and is_file.result():
            raise ValueError(f"checkpoint is {str(self.folder)!r}: this is a file, and a folder is needed")
        self._keep = keep
        self.lease = FolderLease(self.folder)
        self._job: Job | None = None
        """The job that this rank is in. None for a folder that no job owns, such as a rescue folder."""
        self._replaces: list[str] | None = []
        """The content of `.runs` with which this job may acquire the folder although its run id is already listed.

        None allows any content, for a job that is starting.
        """
        self._is_checked = False
        self._warning: str | None = None
        """The warning about the folder's mount, if any. The rank that acquires the folder logs it."""
        self._counted: dict[int, tuple[int, NonFinite]] = {}
        """By global step, a file's mtime and its counts of NaN and infinity, so that it is not read again."""

    def join(self, job: Job, *, begins: bool) -> None:
        """Record which job this rank is in. The job's three lowest ranks also start to renew a lease on the folder.

        The call does no I/O. `begins` means that the job is starting: no rank has the training state yet.
        """
        self._job, self._replaces = job, None if begins else self._replaces
        self.lease.follow(job)

    def open(self) -> None:
        """Test the folder. A starting job also waits until no other job uses it, and its lowest rank acquires it.

        Call `join` first, which says whether the job is starting.

        Raises:
            OSError: The folder cannot be written to.
            CheckpointError: The folder is unfit for checkpoints, or another job uses it.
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
        if self._warning:
            logger.warning("%s", self._warning)
            self._warning = None
        run, runs = self._job.run, self._runs()
        if run in runs and self._replaces not in (None, runs):
            self._refuse_later_run(runs)
        if self.lease.acquire(self._refuse_savepoints):
            runs = self._runs()
            self._remove_debris(math.inf)  # partial files may fill the space that the first write needs
        if runs[-1:] != [run]:
            self._put(_RUNS, "\n".join([*runs, run][-_MOST_RUNS:]))
        self._replaces = []

    def _check_once(self) -> None:
        if not self._is_checked:
            doing("looking at its mount")
            self._warning = mounts.check(self.folder, allow_delayed_writes=Settings().allow_delayed_writes())
            self.check()
            self._is_checked = True

    def _refuse_savepoints(self) -> None:
        """Raise CheckpointError if the folder has checkpoints of `coxless.savepoints`, and none of `DataParallel`.

        `DataParallel` cannot read that format, and starting from scratch beside them would hide the user's mistake.
        """
        names = self.names()
        if not any(map(_NAME.fullmatch, names)) and (other := max(filter(STEP.fullmatch, names), default=None)):
            raise CheckpointError(
                f"{self.folder} holds checkpoints of a job with savepoints, such as {other}, and DataParallel cannot "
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
        requirements.prepare(self.folder)
        if isinstance(self.folder, Path):  # savepoints need no rename
            self._try_rename(self.folder)

    def _try_rename(self, folder: Path) -> None:
        with _partial(folder, "trial") as trial, _partial(folder, "trial") as renamed:
            doing("making a file")
            trial.write_bytes(b"trial")
            doing("renaming a file")
            try:
                trial.replace(renamed)
            except OSError as error:
                if error.errno not in _NO_RENAME:
                    raise
                raise CheckpointError(
                    f"no checkpoint can be saved in {printable(str(folder))}: files cannot be renamed there "
                    f"({error.strerror}), as in most buckets under Mountpoint for S3. Give the bucket's URL instead, "
                    "such as s3://bucket/folder"
                ) from error

    def _put(self, name: str, text: str) -> None:
        doing(f"writing {name}", SLOW if isinstance(self.folder, Url) else None)
        files.put(self.folder, name, text.encode("ascii"))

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
        doing("checking the state", COMPUTING)
        own = non_finite(state)
        if own.values and (there := self._non_finite_at(position)) and there < own:
            logger.warning(
                "the state of position %d has NaN or infinity, and does not replace its checkpoint", position
            )
            return
        content = {"format": FORMAT, "trains": trains, **state}
        doing("checking the state", COMPUTING)
        content["digest"] = digest_of(content)
        if isinstance(self.folder, Url):
            self._upload(self.folder / _name(position), content, own)
        else:
            self._write_file(self.folder / _name(position), content, own)
        try:
            self._clean_up(position, own)
        except (OSError, CheckpointError) as error:
            logger.warning("an earlier checkpoint cannot be deleted: %s", error)

    def _write_file(self, path: Path, content: dict[str, Any], own: NonFinite) -> None:
        position = int(content["position"])
        try:
            doing("making a file")
            path.parent.mkdir(parents=True, exist_ok=True)
            with _partial(path.parent, path.name) as partial:
                with partial.open("xb") as file:
                    doing(f"writing {path.name}", SLOW)
                    serialization.save(content, InPieces(file, path.name))
                    size = file.tell()
                    doing(f"flushing {path.name}", SLOW)
                    file.flush()
                    flush(file.fileno(), size)
                    self._counted[position] = os.fstat(file.fileno()).st_mtime_ns, own
                disks.confirm_size(partial, size)
                self._fence()
                doing(f"renaming {path.name}", SLOW, size=size)  # over an object store it is a copy
                disks.confirm_size(partial.replace(path), size)
        except CheckpointError:
            raise
        except (OSError, RuntimeError) as error:  # torch raises the latter for a file that cannot be written
            cause = error if isinstance(error, OSError) else error.__context__
            if getattr(cause, "errno", None) not in (ENOENT, ESTALE) or not self._is_overtaken(position, own):
                if isinstance(cause, OSError):
                    raise cause from None
                raise OSError(str(error).partition("\n")[0]) from error
        doing("flushing it", SLOW)
        disks.sync_folder(path.parent)

    def _is_overtaken(self, position: int, own: NonFinite) -> bool:
        """Whether the folder has a checkpoint of step `position` or later with no more NaN and infinity than `own`.

        `own` has the counts of a state whose temporary file has vanished while this rank wrote it. If True, that is no
        failure: the rank that saved the other checkpoint has deleted the file. Raises if this job has lost the folder.
        """
        self._fence()  # a job that acquires the folder also deletes partial files
        later = (self._non_finite_at(each) for each in self.positions() if each >= position)
        return any(there and there <= own for there in later)

    def _upload(self, url: Url, content: dict[str, Any], own: NonFinite) -> None:
        position = int(content["position"])
        is_sent = False
        try:
            with url.writing() as file:
                serialization.save(content, InPieces(file, url.name))
                self._fence()
                doing(f"writing {url.name}", SLOW)
                size, is_sent = file.tell(), True
        except OSError:
            if is_sent:
                with suppress(OSError, CheckpointError):  # else it stays without a manifest, and is not counted
                    self._delete_if_short(position, size)
            raise
        self._put(_manifest(position), json.dumps({"format": FORMAT, "non_finite": own}))

    def _delete_if_short(self, position: int, size: int) -> None:
        """After a failed upload, delete the checkpoint of step `position` if it is not `size` bytes and is unreadable.

        The size alone is no proof: the object may be a valid one that the upload was to replace.
        """
        path = self.folder / _name(position)
        if files.size_of(path) not in (None, size) and _count_in(path) is None:
            self._delete(position)

    def _delete(self, position: int) -> None:
        doing(f"deleting {_name(position)}", SLOW)
        for name in (_manifest(position), _name(position)) if isinstance(self.folder, Url) else (_name(position),):
            files.remove(self.folder / name)
        self._counted.pop(position, None)

    def _remove_debris(self, up_to: float) -> None:
        """Delete the temporary files and unfinished uploads of checkpoints up to step `up_to`, as killed writers leave.

        On a disk, also delete any other temporary file that has not changed for `_ABANDONED` seconds.
        """

        def is_abandoned(name: str) -> bool:
            return (found := _NAME.search(name)) is not None and int(found[1]) <= up_to

        doing("deleting what killed writers have left", SLOW)
        if isinstance(self.folder, Url):
            with suppress(OSError):  # not every server can, and the next checkpoint tries again
                self.folder.abort_uploads(is_abandoned)
            return
        for partial in self.folder.glob(f"{_PARTIAL}*"):
            with suppress(FileNotFoundError):
                if is_abandoned(partial.name) or time.time() - partial.stat().st_mtime > _ABANDONED:
                    files.remove(partial)

    def _has_shards(self) -> bool:
        if isinstance(self.folder, Path):
            return any(self.folder.glob("position-*/shard-*"))
        return any(re.fullmatch(r"position-\d+-\w+", name) for name in names_in(self.folder))

    def shard_counts(self) -> set[int]:
        """Return each N for which a subfolder `shard-*-of-N` has a checkpoint. Empty without sharded checkpoints."""
        shards = filter(None, map(_SHARD.fullmatch, self.names()))
        return {int(found[1]) for found in shards if Checkpoints(self.folder / found[0]).positions()}

    def refuse_other_layouts(self) -> None:
        """Raise StateMismatchError if the folder has checkpoints of a sharded model, which a resume would ignore."""
        if sizes := self.shard_counts():
            raise StateMismatchError(
                f"the checkpoints in {self.folder} have {min(sizes)} shards, and this model is not sharded: shard it, "
                "or load coxless.training.whole_weights() of that folder and give another one"
            )

    def read(self, position: int) -> dict[str, Any] | None:
        """Load the checkpoint of a global step. Returns None if it is missing, damaged, or has NaN in trained weights.

        Raises CheckpointError if the storage fails, or a later version of coxless has written the checkpoint.
        """
        try:
            saved = _read(self.folder / _name(position))
        except CheckpointError, MemoryError:
            raise
        except Exception:  # noqa: BLE001  (damage can cause any error)
            return None
        return None if non_finite(saved).nans else _usable(saved)

    def furthest(
        self, trains: Words, *, beyond: int = -1, below: float = math.inf, began: Words | None = None
    ) -> dict[str, Any] | None:
        """Load the undamaged checkpoint with the highest global step.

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
            StateMismatchError: The checkpoint is one of another model, or is sharded in another way.
            CheckpointError: `beyond` is negative, and the checkpoints that count are all damaged. Or a later version
                of coxless has written them.
            OutageError: The storage fails, or its listing is stale.
        """
        names = self.names(fresh_names_in)  # first, since a stale listing would also hide another layout
        self.refuse_other_layouts()
        failed, diverged = "", None
        for position in self._positions_in(names):
            if position <= beyond and diverged is None:
                return None
            if position >= below:
                continue
            path = self.folder / _name(position)
            try:
                saved = _read(path)
            except CheckpointError:
                raise
            except Exception as error:  # noqa: BLE001  (whatever damage does to a file, an older one may be whole)
                failed = str(error).partition("\n")[0] or type(error).__name__
                logger.warning("the checkpoint %s is damaged and passed over: %s", path, failed)
                continue
            saved[_SOURCE] = str(path)
            if began is None or saved.get("set_up", {}).get(BEGAN) != began:
                refuse_another_model(saved, trains)
            if began is None or "final" in saved:  # its "trains" is of the script's end, and not of this state
                del saved[_SOURCE]
            if non_finite(saved).nans:
                diverged = diverged or saved
                continue
            if diverged:
                logger.warning(
                    "the checkpoints in %s after position %d, up to %d, have NaN weights and are passed over",
                    self.folder,
                    position,
                    diverged["position"],
                )
            return _usable(saved) if position > beyond else None
        if diverged:
            return _usable(diverged)
        if not failed and self._has_shards():
            raise StateMismatchError(
                f"the checkpoints in {self.folder} are sharded: start the job with 'coxless run --sharded', or give "
                "another folder"
            )
        if failed and beyond < 0:
            raise CheckpointError(
                f"no checkpoint in {self.folder} can be read: {failed}. To begin the training again, delete them or "
                "give another folder"
            )
        return None

    def positions(self) -> list[int]:
        """Returns the global steps of the checkpoints in the folder, the highest first.

        Raises:
            CheckpointError: The folder cannot be read.
        """
        return self._positions_in(self.names())

    def names(self, listing: Callable[[Path | Url], list[str]] = names_in) -> list[str]:
        """Return the names of the folder's entries, as the function `listing` finds them; [] if the folder is missing.

        Raises CheckpointError if it cannot be read.
        """
        try:
            return listing(self.folder)
        except FileNotFoundError:
            return []
        except OSError as error:
            raise CheckpointError(f"the folder of the checkpoints cannot be read: {error}") from error

    def _positions_in(self, names: list[str]) -> list[int]:
        kinds = [_NAME] if isinstance(self.folder, Path) else [_NAME, _MANIFEST]
        return sorted({int(found[1]) for kind in kinds for found in map(kind.fullmatch, names) if found}, reverse=True)

    def _runs(self) -> list[str]:
        doing(f"reading {_RUNS}", SLOW if isinstance(self.folder, Url) else None)
        try:
            return (self.folder / _RUNS).read_bytes().decode("ascii", errors="ignore").splitlines()
        except FileNotFoundError:
            return []

    def _fence(self) -> None:
        """Raise unless this job still owns the folder. Called right before a checkpoint gets its final name."""
        if self._job is not None:
            self._refuse_later_run(self._runs())
            self.lease.check()

    def _refuse_later_run(self, runs: list[str]) -> None:
        if self._job is not None and runs and runs[-1] != self._job.run:
            raise Owner(run=runs[-1]).taken(self.folder)

    def _non_finite_at(self, position: int) -> NonFinite | None:
        """Return the counts of NaN and infinity in the checkpoint of a step; None if it is found damaged or gone.

        The file is loaded only if the counts are neither cached nor in its `.json` manifest. Raises OSError or
        OutageError if the storage fails, since the checkpoint may then be valid.
        """
        path = self.folder / _name(position)
        doing(f"looking at {path.name}")
        with suppress(FileNotFoundError, ValueError), as_outage(path):
            if isinstance(path, Url):
                return NonFinite(*json.loads((self.folder / _manifest(position)).read_bytes())["non_finite"])
            changed = path.stat().st_mtime_ns
            if position not in self._counted or self._counted[position][0] != changed:
                if (counted := _count_in(path)) is None:
                    return None
                self._counted[position] = changed, counted
            return self._counted[position][1]
        return _count_in(path)

    def _non_finite_in_all_files(self, position: int) -> NonFinite | None:
        """Return the counts of NaN and infinity in a step's checkpoint; None if it is damaged or gone.

        Here a checkpoint is one file. `ShardCheckpoints` overrides this to add up the files of all shards.
        """
        return self._non_finite_at(position)

    def _complete(self, names: list[str]) -> list[int]:
        """Return the steps of the completely written checkpoints in the folder listing `names`, the highest first.

        At a URL, that requires the `.json` manifest, which is written after the upload. Only these count for `keep`.
        """
        return [each for each in self._positions_in(names) if isinstance(self.folder, Path) or _manifest(each) in names]

    def _clean_up(self, saved: int, own: NonFinite) -> None:
        """Deletes the checkpoints up to step `saved`, except the `keep` newest and the one with fewest NaN or infinity.

        `own` has those counts for the checkpoint of step `saved`. Later checkpoints stay: they are damaged, diverged,
        or from an earlier run.
        """
        names = self.names()
        positions = [each for each in self._positions_in(names) if each <= saved]
        best, least = saved, own
        for position in positions:
            if least.values and (there := self._non_finite_in_all_files(position)) and there < least:
                best, least = position, there
        if best != saved:
            logger.warning(
                "the checkpoint of position %d has NaN or infinity in its parameters or its optimizer, so that of "
                "position %d is kept",
                saved,
                best,
            )
        whole = [each for each in self._complete(names) if each in positions]
        oldest = whole[self._keep - 1] if len(whole) >= self._keep else 0
        for position in positions:
            if position < oldest and position != best:
                self._delete(position)
        self._remove_debris(saved)


def _name(position: int) -> str:
    return f"position-{position:09d}.pt"


def _manifest(position: int) -> str:
    return f"position-{position:09d}.json"


@contextmanager
def _partial(folder: Path, name: str) -> Iterator[Path]:
    """Give a temporary path for the file `name`. What is still there after the block is deleted."""
    path = folder / f"{_PARTIAL}{os.urandom(4).hex()}-{name}"
    try:
        yield path
    finally:
        with suppress(OSError):
            path.unlink()


def non_finite(state: Mapping[str, Any]) -> NonFinite:
    """Return two overlapping counts of the non-finite values in a training state dict.

    `nans` is the NaNs in the trained parameters. `values` is the NaNs and infinities in all parameters, frozen ones
    included, and in the optimizer state. Tensors of one-byte dtypes, such as float8, are skipped.
    """
    held = {**state.get("model", {}), **state.get("parameters", {})}
    trained = state.get("trained", dict.fromkeys(held, True))  # has all parameters, and no buffers
    # Frozen ones count among the values, or a constant infinity would seem new when its parameter is unfrozen.
    everything = [*map(held.get, trained), *tree_leaves(state.get("optimizer"))]
    return NonFinite(
        sum(int(each.isnan().sum()) for each in _suspects(held.get(name) for name in trained if trained[name])),
        sum(int((~each.isfinite()).sum()) for each in _suspects(everything)),
    )


def _suspects(values: Iterable[object]) -> list[Tensor]:
    """Return the tensors among `values` that may have NaN or infinity: those whose sum is not finite.

    A sum needs no memory, unlike `isfinite`. One-byte dtypes are skipped, since torch cannot add up float8.
    """
    plain = (own for each in tree_leaves([*values]) if isinstance(each, Tensor) for own in plain_tensors(each))
    tensors = [each for each in plain if each.element_size() > 1]
    return [each for each in tensors if not cmath.isfinite(each.detach().sum().item())]


def refuse_another_model(saved: Mapping[str, Any], trains: Words) -> None:
    """Raise StateMismatchError if `saved` is from `Checkpoints.furthest`, and is not of the model `trains`."""
    if _SOURCE in saved and list(saved["trains"].items()) != list(trains.items()):
        raise StateMismatchError(
            f"the checkpoint {saved[_SOURCE]} is one of another model: {differences(trains, saved['trains'])}. "
            "Give another folder, or build the model that was saved"
        )


def _usable(saved: dict[str, Any]) -> dict[str, Any]:
    return dict(serialization.with_subclasses(saved))


def _count_in(path: Path | Url) -> NonFinite | None:
    """Load a checkpoint file and count its NaN and infinity; None if it is damaged or gone.

    Raises OSError or OutageError if the storage fails, since the checkpoint may then be valid.
    """
    try:
        return non_finite(_read(path))
    except OutageError:
        raise
    except MemoryError as error:
        raise OSError(f"{path} cannot be read: {error!r}") from error
    except Exception:  # noqa: BLE001  (damage can cause any error)
        return None


def _read(path: Path | Url) -> dict[str, Any]:
    """Loads and verifies a checkpoint. CheckpointError means an outage or a newer format; any other error, damage."""
    doing(f"opening {path.name}")
    with as_outage(path), path.open("rb") if isinstance(path, Path) else path.reading() as file:
        pieces = InPieces(file, path.name)
        try:
            saved: dict[str, Any] = serialization.load(pieces)
        finally:
            if pieces.failure is not None:
                raise OutageError(f"{path} cannot be read: {pieces.failure}") from None
    doing("checking the state", COMPUTING)
    if saved["format"] > FORMAT:
        raise CheckpointError(
            f"a later version of coxless has written {path} (format {saved['format']}; this version reads formats up "
            f"to {FORMAT}). Install that version, or give another folder"
        )
    if digest_of({name: value for name, value in saved.items() if name != "digest"}) != saved["digest"]:
        raise ValueError("its contents do not match its digest")
    return saved
