"""The base class of both kinds of checkpoint folders, and of their rescue folders."""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from coxless.storage import disks, files, mounts, requirements, rollbacks
from coxless.storage.files import PARTIAL, Place
from coxless.storage.objects import Url
from coxless.storage.retention import KEEP, Retention

logger = logging.getLogger(__name__)

_ABANDONED = 600.0
"""Seconds without a change after which the process that wrote a partial file counts as dead."""


class CheckpointFolder:
    """A folder or a bucket in which one job commits files. A subclass adds the format of its checkpoints.

    Its methods block for as long as the storage does, and raise OSError if that fails.
    """

    def __init__(self, path: Place) -> None:
        """Nothing is read or written yet."""
        self.path = path
        self.keep = KEEP
        """See `Retention`, also for `keep_every` and `drifted_at`."""
        self.keep_every: int | None = None
        self.drifted_at: int | None = None
        self.allow_delayed_writes = False
        """Whether a mount that uploads late gets a warning in place of a refusal."""
        self._warned: set[str] = set()

    @property
    def retention(self) -> Retention:
        """Which checkpoints a prune spares."""
        return Retention(self.keep, self.keep_every, self.drifted_at)

    def check_ownership(self) -> None:
        """Raise CheckpointError unless this job may still write here. It is called right before each commit."""

    def check_mount(self) -> str | None:
        """Raise CheckpointError if the folder's mount delays writes. Return a warning if it only may."""
        return mounts.check(self.path, allow_delayed_writes=self.allow_delayed_writes)

    def prepare(self) -> None:
        """Create the folder if need be, and test it with a small file. Raises CheckpointError for one checkpoint."""
        if isinstance(self.path, Path) and self.path.is_file():
            raise NotADirectoryError("this is a file")
        requirements.refuse_single_checkpoint(self.path)
        if isinstance(self.path, Path):
            disks.make_folder(self.path)
        requirements.probe(self.path)

    @contextmanager
    def committing(self, path: Place) -> Iterator[IO[bytes]]:
        """Open a file in this folder. It gets its name once it is flushed, if the folder is still the job's.

        The block ends without an error only if the storage has then confirmed the file's size.
        """
        if isinstance(path, Url):
            with path.writing() as file:
                yield file
                self.check_ownership()
            return
        with files.writing(path, self.check_ownership) as file:
            yield file
            size = file.tell()
        disks.confirm_size(path, size)
        disks.sync_folder(path.parent)

    def record(self, history: Sequence[rollbacks.Rollback], root: Place | None = None) -> None:
        """Commit the record of the rollbacks, here or in the folder `root` above."""
        self.check_ownership()
        rollbacks.write(root or self.path, history)

    def remove_unfinished(self, is_abandoned: Callable[[str], bool], below: Sequence[str] = ()) -> None:
        """Delete the uploads and partial files that killed writers have left, here and in the subfolders `below`.

        `is_abandoned` gets the path within this folder that each was to have. On a disk, very old ones go in any case.
        """
        if isinstance(self.path, Url):
            with suppress(OSError):  # not every server can list them, and the next checkpoint tries again
                self.path.abort_uploads(is_abandoned)
            return
        for partial in (each for folder in ("", *below) for each in (self.path / folder).glob(f"{PARTIAL}*")):
            name = partial.with_name(partial.name.removeprefix(PARTIAL).partition("-")[2] or "?").relative_to(self.path)
            with suppress(FileNotFoundError):
                if is_abandoned(str(name)) or time.time() - partial.stat().st_mtime > _ABANDONED:
                    files.remove(partial)

    def warn(self, text: str | None) -> None:
        """Log a warning, if there is one and this object has not yet."""
        if text and text not in self._warned:
            self._warned.add(text)
            logger.warning("%s", text)
