"""Watches the files that a rank's set-up reads, and stops a restart before it reads one that was edited.

An audit hook sees what Python opens, but cannot give it other contents. It does not see the writes of native code or of
other programs. So a change of a file that these may have written is only a warning.

Patches:
    - An audit hook sees which files the rank reads and writes, also in restarts without savepoints. So each audited
      call, such as `open` or `id`, calls a Python function.
"""

import os
import stat
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from itertools import dropwhile, islice
from pathlib import PurePath
from typing import Any, NamedTuple

import xxhash

from coxless._internal.introspection.frames import function_of, line_of, module_of, stack
from coxless.launcher.run_folder import STANDBY_FOLDER
from coxless.launcher.source_snapshot.ledger import Fact, Launch, Ledger, modified
from coxless.launcher.standby.files import stamp

_WHOLE, _SAMPLE = 1 << 20, 1 << 16
"""A file up to the first size is compared whole. Of a larger one the size counts, and so many bytes at each end."""
_MOST_ALIKE = 256
"""So many files of one suffix and depth are watched. A dataset then costs little, and hides no config."""
_NO_FILES = ("/proc/", "/sys/", "/dev/fd/", "/dev/std", os.devnull)
_OF_THE_SYSTEM = ("/run/", "/var/run/", "/etc/ssl/", "/usr/share/")
_NO_READERS = (
    *("shutil.", "tarfile.", "zipfile.", "tokenize.", "importlib.metadata."),
    *("coxless.", "torch.", "triton.", "mlflow.", "wandb.sdk.lib.hashutil."),
)
"""These open a file to archive it, to show a source line, or for their own records."""
_EDITED = (
    "{} has changed since this launch read it, so a restart would not go on with the same training. Restore the file "
    "and launch again, or launch again as it is to apply the edit"
)
_DIFFERS = (
    "{} has changed since the set-up first read it, and the restart goes on with the file as it is now. "
    "If you do not mean that, restore the file"
)
_TO_BE_ENDED = 60.0
"""Seconds for which a rank that refuses waits for its launcher."""


class Stage(NamedTuple):
    """Where a rank is in its script."""

    replays: bool
    """It repeats what it did before a fault, and has not come to its savepoint."""
    in_loop: bool = False
    can_stop: bool = True
    """The job has savepoints. In any other, neither the end of the set-up is known, nor is the state safe."""


class InputAction(Enum):
    """What a restart does about an input."""

    GO_ON = auto()
    WARN = auto()
    STOP = auto()


def sample_of(path: str) -> bytes | None:
    """The bytes by which a file is compared; None if it is missing or no regular file. Raises OSError."""
    try:
        status = os.stat(path)
    except FileNotFoundError, NotADirectoryError:
        return None
    if not stat.S_ISREG(status.st_mode):  # a read would take a pipe's data
        return None
    with open(path, "rb") as stream:
        if status.st_size <= _WHOLE:
            return stream.read(_WHOLE)
        head = stream.read(_SAMPLE)
        stream.seek(status.st_size - _SAMPLE)
        return b"%d %b%b" % (status.st_size, head, stream.read(_SAMPLE))


def digest_of(contents: bytes | None) -> str:
    """A digest of the contents; "" for those of a missing file."""
    return "" if contents is None else xxhash.xxh3_64_hexdigest(contents)


def is_written(ledger: Ledger, path: str) -> bool:
    """Whether the job has written a file or replaced a folder around it, under this name or its real one."""
    names = map(PurePath, {path, os.path.realpath(path)})
    return any(str(each) in ledger[Fact.WRITTEN] for name in names for each in (name, *name.parents))


def judge(ledger: Ledger, path: str) -> InputAction:
    """Compare an input with the disk. Raises OSError."""
    if digest_of(sample_of(path)) == ledger[Fact.INPUT][path]:
        return InputAction.GO_ON
    ledger.refresh()  # after the read: a writer leaves its note first
    if is_written(ledger, path) or path in ledger[Fact.SOURCE]:
        return InputAction.GO_ON
    return InputAction.WARN if path in ledger[Fact.VOLATILE] else InputAction.STOP


def may_go_on(ledger: Ledger, path: str) -> bool:
    """Judge an input, and leave the warning or the refusal for the launcher. Raises OSError."""
    if (verdict := judge(ledger, path)) is InputAction.WARN:
        ledger.add(Fact.WARNING, path, _DIFFERS.format(path))
    elif verdict is InputAction.STOP:
        ledger.add(Fact.REFUSAL, path, _EDITED.format(path))
    return verdict is not InputAction.STOP


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))


class Inputs:
    """The audit hook of a rank, and of its workers."""

    def __init__(self, launch: Launch, ledger: Ledger, installed: tuple[str, ...], stage: Callable[[], Stage]) -> None:
        """installed: folders that are not the user's."""
        self._launch, self._ledger, self._installed, self._stage = launch, ledger, installed, stage
        self._pid, self._project = os.getpid(), os.path.join(os.getcwd(), "")
        notes = os.path.join(os.path.dirname(ledger.file), STANDBY_FOLDER, "")
        self._ignored = (*_NO_FILES, *installed, ledger.file, notes)
        self._alike = defaultdict[tuple[str, int], set[str]](set)
        self._checked: dict[str, str] = {}
        """The stamps of the inputs that have passed. A dataset may open one file for each sample."""
        self._originals: dict[str, str] = {}
        """By the path of a copy that the set-up has made."""

    def install(self, *, reads: bool = True) -> None:
        """Watch until the process ends. reads: also those, and not only the writes."""
        handlers: dict[str, Callable[..., None]] = {
            "open": partial(self._open, reads),
            "os.rename": self._rename,
            "os.remove": self._remove,
            "shutil.rmtree": self._remove,
            "os.truncate": lambda path, _: self._write(_absolute(path)),
            "shutil.copyfile": self._copy,
        }

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in handlers:  # each call of `id` comes here too
                # No wider: an exception from the script's signal handler has to pass.
                with suppress(OSError, ValueError, TypeError, LookupError, AttributeError, RecursionError):
                    handlers[event](*arguments)

        sys.addaudithook(audit)

    def check_deleted(self) -> None:
        """Judge the inputs that are gone. A script that looks before it opens would take its defaults."""
        for path in list(self._ledger[Fact.INPUT]):
            with suppress(OSError):
                if not os.path.exists(path):
                    self._check(path)

    def _open(self, reads: bool, file: Any, mode: str | None, flags: int) -> None:
        if isinstance(file, int) or (path := _absolute(file)).startswith(self._ignored):
            return
        if not flags & (os.O_WRONLY | os.O_RDWR):
            if reads:
                self._read(path)
        elif not os.path.isdir(path):  # a temporary file is opened by its folder
            self._write(path)
            self._write(os.path.realpath(path))

    def _rename(self, source: Any, target: Any, *folders: int) -> None:
        if max(folders) < 0:
            source = _absolute(source)
            # To move a file from before the launch into place is to install someone else's contents.
            if os.lstat(source).st_ctime > self._launch.began or source in self._ledger[Fact.INPUT]:
                self._write(_absolute(target))
            self._write(source)

    def _remove(self, path: Any, folder: int | None = None) -> None:
        if folder is None or folder < 0:
            self._write(_absolute(path))

    def _copy(self, source: Any, target: Any) -> None:
        if not self._stage().in_loop and len(self._originals) < _MOST_ALIKE:
            self._originals[_absolute(target)] = _absolute(source)

    def _write(self, path: str) -> None:
        """Note a write, unless it is to one of the job's new files, of which there may be millions."""
        ledger = self._ledger
        if path in ledger[Fact.WRITTEN]:
            return
        ledger.refresh()
        with suppress(FileNotFoundError):
            status = None if path in ledger[Fact.INPUT] else os.lstat(path)
            if status is None or not stat.S_ISREG(status.st_mode) or status.st_mtime <= self._launch.began:
                ledger.add(Fact.WRITTEN, path)

    def _read(self, path: str) -> None:
        ledger, stage = self._ledger, self._stage()
        if original := self._originals.pop(path, None):
            self._read(original)
        if path in ledger[Fact.SOURCE]:  # the script logs its own code
            return
        is_rank = os.getpid() == self._pid  # a fork does not learn when the replay is over
        is_due = path in ledger[Fact.INPUT] and stage.replays and is_rank
        if is_due and self._checked.get(path) != (now := stamp(path)) and self._is_read_by_script(path):
            self._check(path)
            self._checked[path] = now
        if is_rank and not stage.in_loop:
            alike = self._alike[os.path.splitext(path)[1], path.count(os.sep)]
            if len(alike) < _MOST_ALIKE and path not in alike and self._is_read_by_script(path):
                alike.add(path)
                self._record(path)

    def _record(self, path: str) -> None:
        if path not in self._ledger[Fact.INPUT] and (contents := sample_of(path)) is not None:
            if b"\0" in contents or modified(path) > self._launch.began:
                self._ledger.add(Fact.VOLATILE, path)
            self._ledger.add(Fact.INPUT, path, digest_of(contents))

    def _is_read_by_script(self, path: str) -> bool:
        """Whether the present `open` is for the script, and not for a library's own settings, caches or credentials."""
        if f"{os.sep}.git{os.sep}" in path:
            return False
        callers = dropwhile(lambda each: function_of(each) != "audit", stack())
        for frame in islice(callers, 1, None):
            if f"{module_of(frame)}.".startswith(_NO_READERS):
                return False
            if not line_of(frame).startswith(("<frozen", *self._installed)):
                return True
            if module_of(frame).partition(".")[0] not in sys.stdlib_module_names:
                break
        is_hidden = f"{os.sep}." in os.sep + os.path.dirname(path.removeprefix(self._project))
        return not (is_hidden or path.startswith(_OF_THE_SYSTEM) or os.path.basename(path) == ".netrc")

    def _check(self, path: str) -> None:
        if not self._stage().can_stop:
            if judge(self._ledger, path) is not InputAction.GO_ON:
                self._ledger.add(Fact.WARNING, path, _DIFFERS.format(path))
        elif not may_go_on(self._ledger, path):
            try:  # The script could catch an exception, and go on with its defaults.
                time.sleep(_TO_BE_ENDED)
                print(_EDITED.format(ascii(path)), file=sys.stderr)
            finally:
                os._exit(1)
