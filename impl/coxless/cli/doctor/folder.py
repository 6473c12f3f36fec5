"""The check of the checkpoint folder, from one host. It only adds a hidden file of its own, and takes it away again."""

import os
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from coxless.cli.doctor.findings import Finding, Host, Level
from coxless.errors import CheckpointError
from coxless.runtime.config import Settings
from coxless.storage import mounts, requirements
from coxless.storage.disks import CACHED
from coxless.storage.folder import CheckpointFolder
from coxless.storage.objects import Url, locate
from coxless.stores.blocking_calls import Attempt
from coxless.training.restart.folder_check import check_folder
from coxless.training.restart.mount import suspect_of

HANG = 10.0
"""A file system that has not answered for so long (s) hangs."""


class Folder:
    """Every access runs in a thread of its own: a mount that hangs gives no error."""

    def __init__(self, path: str, me: Host) -> None:
        place = locate(path)
        self.path = place if isinstance(place, Url) else Path(os.path.abspath(os.path.expanduser(place)))
        self._me = me
        self._made: list[Path] = []
        """The folders that were missing, the innermost first."""
        self._hangs = False

    def write(self) -> list[Finding]:
        """Do what saving a checkpoint does. The file stays, for the other hosts to find."""
        try:
            return self._within(HANG + 2.0, self._write)
        except OSError as error:
            hangs = f"hangs. Check its {suspect_of(self.path)}"
            how = hangs if self._hangs else f"cannot be used: {error.strerror or error}"
            return [Finding(Level.FAILED, f"the checkpoint folder {self.path} {how}")]

    def unseen(self, hosts: Sequence[Host]) -> list[Host]:
        """Those whose file is not here. All have called `write`."""

        def look() -> list[Host]:
            deadline = time.monotonic() + CACHED
            while True:
                names = self.path.names() if isinstance(self.path, Url) else os.listdir(self.path)
                missing = [host for host in hosts if _name_of(host) not in names]
                if not missing or time.monotonic() > deadline:
                    return missing
                time.sleep(0.25)

        try:
            return self._within(CACHED + HANG, look)
        except OSError:
            return [host for host in hosts if host != self._me]

    def remove_file(self) -> None:
        """Take away what `write` has left."""
        file = self.path / _name_of(self._me)
        with suppress(OSError):
            self._within(1.0 if self._hangs else HANG, file.delete if isinstance(file, Url) else file.unlink)

    def remove_folders(self) -> None:
        """Take away the folders that `write` has made, unless something is in them."""
        for folder in self._made:
            with suppress(OSError):
                self._within(1.0, folder.rmdir)

    def _write(self) -> list[Finding]:
        if isinstance(self.path, Path):
            self._made = [folder for folder in (self.path, *self.path.parents) if not os.path.lexists(folder)]
        try:
            of_mount = mounts.check(self.path, allow_delayed_writes=Settings().allow_delayed_writes())
            CheckpointFolder(self.path).prepare()
        except OSError as error:
            return [Finding(Level.FAILED, str(requirements.refusal(self.path, error)))]
        except (CheckpointError, ValueError) as error:
            return [Finding(Level.FAILED, str(error))]
        (file := self.path / _name_of(self._me)).write_bytes(b"")
        if (trouble := check_folder(self.path, HANG)) is not None and (isinstance(file, Url) or _can_rename(file)):
            return [Finding(Level.FAILED, trouble)]
        if isinstance(self.path, Url):
            return []
        largest = 0
        for file in self.path.glob("position-*.pt"):
            with suppress(FileNotFoundError):  # a job deletes its old ones
                largest = max(largest, file.stat().st_size)
        if (free := shutil.disk_usage(self.path).free) < largest:
            text = f"{self.path} has {free >> 20} MiB free, and a checkpoint there has {largest >> 20} MiB: make room"
            return [Finding(Level.FAILED, text)]
        warnings = of_mount, trouble and f"with DataParallel, {trouble}"
        return [Finding(Level.WARNING, each) for each in warnings if each]

    def _within[T](self, limit: float, action: Callable[[], T]) -> T:
        attempt = Attempt(action)
        if not attempt.ended(limit):
            self._hangs = True
            raise TimeoutError
        return attempt.result()


def _can_rename(file: Path) -> bool:
    """Whether the file system renames, which only `DataParallel` needs."""
    try:
        file.replace(f"{file}.renamed").replace(file)
    except OSError:
        return False
    return True


def _name_of(host: Host) -> str:
    return f".coxless-doctor-{host.nonce}"
