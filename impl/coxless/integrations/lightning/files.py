"""Makes the saving of ModelCheckpoint repeatable.

A file is removed only after the next savepoint, since the last one may still name it as the best. And rank 0 notes
each new name in a journal before the file is written. When the saving is repeated, that name counts as free, and
Lightning makes no "-v1" of it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Trainer


class CheckpointFiles:
    """The files of one `fit`."""

    def __init__(self, trainer: Trainer, run: str, savepoints: Callable[[], int]) -> None:
        """Make it.

        Args:
            trainer: Whose files.
            run: Tells this training from others that use the same folder.
            savepoints: Returns the number of the last savepoint.
        """
        self._trainer, self._run, self._savepoints = trainer, run, savepoints
        self._remove = trainer.strategy.remove_checkpoint
        self._journal: dict[str, int] = {}
        """For each name that was given out, the last savepoint before."""
        self._uncommitted: set[str] = set()
        self.to_remove: list[str] = []
        self.written = False
        """Whether a checkpoint was saved since the last savepoint."""

    def exists(self, filepath: str, trainer: Trainer) -> bool:
        """Stands in for `ModelCheckpoint.file_exists`, which asks just before it takes a free name. Collective."""
        taken = False
        if trainer.is_global_zero:
            is_ours = filepath in self._uncommitted or filepath in self.to_remove
            taken = not is_ours and get_filesystem(filepath).exists(filepath)
            if not taken:
                self._uncommitted.discard(filepath)
                self._journal[filepath] = self._savepoints()
                self._write_journal()
        return bool(trainer.strategy.reduce_boolean_decision(taken, all=False))

    def note_saved(self, filepath: str) -> None:
        """Say that this file is written now."""
        self.written = True
        self.to_remove = [each for each in self.to_remove if each != filepath]

    def remove_later(self, filepath: str | os.PathLike[str]) -> None:
        """Stands in for `Strategy.remove_checkpoint`."""
        self.to_remove.append(os.fspath(filepath))

    def committed(self) -> None:
        """Say that a savepoint is complete, which names none of the files that are to be removed."""
        for path in self.to_remove:
            self._remove(path)
        self.to_remove, self.written = [], False

    def resume(self, to_remove: list[str]) -> None:
        """Catch up on the removals of the last savepoint, and find the files that were written after it."""
        self.to_remove = list(to_remove)
        self.committed()
        if (path := self._journal_path()) is not None and (files := get_filesystem(path)).exists(path):
            self._journal = json.loads(files.cat_file(path))
            self._uncommitted = {name for name, after in self._journal.items() if after >= self._savepoints()}

    def close(self) -> None:
        """Remove the journal, and the files of attempts that came out otherwise when they were repeated."""
        for name in self._uncommitted:
            self._remove(name)
        if (path := self._journal_path()) is not None and (files := get_filesystem(path)).exists(path):
            files.rm_file(path)

    def _journal_path(self) -> str | None:
        folders = [folder for each in self._trainer.checkpoint_callbacks if (folder := getattr(each, "dirpath", None))]
        return os.path.join(folders[0], f".coxless-{self._run}") if folders and self._trainer.is_global_zero else None

    def _write_journal(self) -> None:
        if (path := self._journal_path()) is not None:
            replace_text(path, json.dumps(self._journal))


def replace_text(path: str, text: str) -> None:
    """Write a small file so that a kill leaves the old contents or the new."""
    files = get_filesystem(path)
    files.makedirs(os.path.dirname(path), exist_ok=True)
    files.pipe_file(f"{path}.new", text.encode())
    files.mv(f"{path}.new", path)
