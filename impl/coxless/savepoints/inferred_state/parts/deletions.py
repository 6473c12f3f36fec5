"""Lets a repeated step delete a file that its lost first run has deleted. Any other missing file is an error, as ever.

A journal beside the launcher lists each deletion. It is gone with its machine or its launch, so a savepoint also
lists the script's own checkpoints: those that are missing at the resume were deleted after it.

Patches:
    - `os.remove` and `os.unlink`, from `track` on: a repeated step may delete a file that its lost first run has
      deleted. So a stop file that a lost step has consumed is found once more.
    - After the loss of a machine or launcher, that holds only for files of `torch.save`, and for those with a digit in
      their names in the last 8 folders used, since the record of deletions is lost too. Delete others with
      `missing_ok=True`, and folders with `ignore_errors=True`.
"""

import json
import logging
import os
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from coxless._internal.patching import wrapped_builtin
from coxless.protocol.variables import path_variable
from coxless.runtime.launchers import MEMBER_FILE
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.extensions.layer import Files
from coxless.savepoints.rank.parts.part import Draft, Resume

logger = logging.getLogger(__name__)

_JOURNAL, _FILES, _FOLDERS = 16384, 1024, 8
"""How many of the latest deletions, files and folders are remembered."""


class Deletion(NamedTuple):
    """An entry of the journal."""

    path: str
    tick: int
    missed_at: int
    """The last tick at which the script did not find the file, or -1. A stop file must not come earlier again."""


class Journal:
    """The latest deletions of one rank in one launch."""

    def __init__(self, rank: int, *, restarted: bool) -> None:
        beside = path_variable(MEMBER_FILE, os.environ)  # the launcher removes that folder at its end
        self._file = Path(beside).with_name(f"rank{rank}.deletions") if beside else None
        self.entries: list[Deletion] = []
        with suppress(OSError):
            for line in self._file.read_text().splitlines() if self._file and restarted else ():
                with suppress(ValueError):  # a full disk has cut it
                    self.entries.append(Deletion(*json.loads(line)))

    def add(self, entry: Deletion) -> None:
        """Append an entry. A disk that refuses it does not fail the script."""
        self.entries.append(entry)
        if is_full := len(self.entries) > 2 * _JOURNAL:
            del self.entries[:-_JOURNAL]
        if self._file is not None:
            with suppress(OSError), self._file.open("w" if is_full else "a") as file:
                file.writelines(f"\n{json.dumps(each)}" for each in (self.entries if is_full else [entry]))


class Deletions(Files):
    """Follows the deletions of the training thread, through all trainings of a session."""

    def __init__(self, client: Client) -> None:
        self._client, self._thread = client, (os.getpid(), threading.get_ident())
        self._journal = Journal(client.rank, restarted=client.restarted)
        self._lost: dict[str, set[int]] = {}
        """For each file that the lost steps have deleted: the `missed_at` of each such deletion."""
        self._deleted: dict[str, int] = {}
        """The files whose last deletion has succeeded. Code that runs again before the resume point may repeat it."""
        self._missed: dict[str, int] = {}
        self._written: dict[str, int] = {}
        self._folders: dict[str, int] = {}
        for path, tick, missed_at in self._journal.entries:
            if tick >= client.tick or not client.resume:
                self._lost.setdefault(path, set()).add(missed_at)
            else:
                self._note(self._deleted, path)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Wrap `os.remove` and `os.unlink` within the block. `Path.unlink` calls the latter."""
        with wrapped_builtin(os, "unlink", self._delete), wrapped_builtin(os, "remove", self._delete):
            yield

    def wrote(self, path: str) -> None:
        """Note a file of `torch.save`."""
        if self._is_training_thread():
            self._note(self._written, path := os.path.abspath(path))
            self._note(self._folders, os.path.dirname(path), _FOLDERS)

    def save(self, draft: Draft) -> None:
        """List the files that a rotation may delete, including those that only a lost step has deleted."""
        own = {*self._written, *(each for folder in list(self._folders) for each in _numbered_files(folder))}
        draft.own["files"] = {
            "present": sorted(own - self._missed.keys()),
            "written": list(self._written),
            "deleted": list(self._deleted),
            "folders": list(self._folders),
        }

    def load(self, resume: Resume) -> None:
        """Find out which of the listed files are gone."""
        if (saved := resume.own.get("files")) is None:
            return
        self._written, self._folders = dict.fromkeys(saved["written"], 0), dict.fromkeys(saved["folders"], 0)
        self._deleted = (self._deleted if self._client.replays else {}) | dict.fromkeys(saved["deleted"], 0)
        for path in saved["present"]:
            if not os.path.lexists(path):
                self._lost.setdefault(path, {-1})
                self._note(self._written, path)  # for the savepoints that come before its deletion

    def _is_training_thread(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def _delete(self, original: Callable[..., None], /, path: Any, **named: Any) -> None:
        name = None
        if self._is_training_thread() and named.get("dir_fd") is None:
            with suppress(TypeError, OSError):  # the original says what is wrong
                name = os.path.abspath(os.fsdecode(path))
        if name is None:
            original(path, **named)
            return
        client, lost = self._client, self._lost.get(name, set())
        replays = bool(client.resume or client.replays)
        is_due = min(lost, default=client.tick) < client.tick or -1 in lost
        if os.path.lexists(name):  # first, since a kill may come between the two
            self._journal.add(Deletion(name, client.tick, self._missed.get(name, -1)))
        try:
            original(path, **named)
        except FileNotFoundError:
            if not (is_due or (replays and name in self._deleted)):
                self._note(self._missed, name)
                self._deleted.pop(name, None)
                raise
            logger.info("%r was deleted before the resume", name)
        if is_due and not (replays and name in self._deleted):
            lost.remove(min(lost))
        self._written.pop(name, None)
        self._note(self._deleted, name)
        self._note(self._folders, os.path.dirname(name), _FOLDERS)

    def _note(self, latest: dict[str, int], path: str, most: int = _FILES) -> None:
        latest.pop(path, None)
        latest[path] = self._client.tick
        if len(latest) > most:
            del latest[next(iter(latest))]


def _numbered_files(folder: str) -> list[str]:
    """The files with a digit in their names, as a rotation has them. It may write them in any way."""
    with suppress(OSError), os.scandir(folder) as entries:
        if folder != tempfile.gettempdir():
            return [each.path for each in islice(entries, _FILES) if any(map(str.isdigit, each.name))]
    return []
