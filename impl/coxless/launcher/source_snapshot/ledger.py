"""An append-only file of facts about paths, shared by the processes of a launch on one machine.

Each line is JSON: [fact, path, value]. The first value of a fact wins, so processes agree without a lock.
"""

import json
import logging
import os
from contextlib import suppress
from enum import StrEnum, auto
from typing import NamedTuple

logger = logging.getLogger(__name__)


class Fact(StrEnum):
    """What is known of a path."""

    SOURCE = auto()
    """It was imported. The value has its bytes, as Latin-1."""
    ABSENT = auto()
    """An import has found no module here. The path has no suffix."""
    SCRIPT = auto()
    """It is the script. The value is its path without symbolic links."""
    LIBRARY = auto()
    """It is the first file of an installed package. The value is its stamp."""
    INPUT = auto()
    """The set-up has read it. The value is its digest."""
    VOLATILE = auto()
    """It may change without an edit."""
    WRITTEN = auto()
    """The job has written, replaced or deleted it, with all below it."""
    WARNING = auto()
    """The value is for the launcher's log."""
    REFUSAL = auto()
    """The value says why the job has to stop."""


class Launch(NamedTuple):
    """What a process is told of its launch. Times are those of `time.time`."""

    ledger: str
    began: float
    start: float
    """When this rank's process was started."""
    restarted: bool
    has_savepoints: bool
    """As far as the launcher knew at that time."""


class Ledger:
    """One process's view. If the file cannot be read or written, the facts stay within the process."""

    def __init__(self, file: str) -> None:
        self.file, self._offset = file, 0
        self.is_read_only = self._has_warned = False
        self._facts: dict[str, dict[str, str]] = {each: {} for each in Fact}

    def __getitem__(self, fact: Fact) -> dict[str, str]:
        """The values by path, as of the last `refresh`. Another thread may add some."""
        return self._facts[fact]

    def refresh(self) -> None:
        """Read what other processes have added."""
        with suppress(OSError):
            if os.path.getsize(self.file) <= (offset := self._offset):
                return
            with open(self.file, "rb") as stream:
                stream.seek(offset)
                lines, end, _ = stream.read().rpartition(b"\n")
            for line in filter(None, lines.split(b"\n")):
                with suppress(ValueError):  # a kill or a full disk has torn it
                    fact, path, value = json.loads(line)
                    self._facts[fact].setdefault(path, value)
            self._offset = offset + len(lines) + len(end)

    def add(self, fact: Fact, path: str, value: str = "") -> str:
        """Record a fact, unless it is known. Returns the value that holds."""
        if path not in self[fact]:
            self.refresh()
        if path not in self[fact]:
            self._append(f"\n{json.dumps([fact, path, value])}\n".encode())
            self.refresh()
        return self[fact].setdefault(path, value)

    def _append(self, line: bytes) -> None:
        if self.is_read_only:
            return
        try:
            with open(os.open(self.file, os.O_WRONLY | os.O_APPEND), "wb") as stream:
                stream.write(line)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning("A restart may take edits of the job's files, since they cannot be recorded: %s", error)


def modified(path: str) -> float:
    """The time of a file's last write; 0 if it is missing."""
    try:
        return os.path.getmtime(path)
    except OSError:
        return 0.0
