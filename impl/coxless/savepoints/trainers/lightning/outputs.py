"""Lets a restarted training write the folders and files that an undisturbed one writes.

Lightning picks the next free name for a log folder or a checkpoint, and LightningCLI refuses a config file that is
there. So rank 0 notes each name in a journal before it is used, and after a restart those names count as free.
"""

import hashlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from fsspec.core import url_to_fs

from coxless._internal.patching import overridden, wrapped
from coxless.savepoints.rank.session import Session
from coxless.savepoints.trainers.lightning import csv_rows
from coxless.savepoints.trainers.lightning.packages import callbacks_of, package_of, stock
from coxless.savepoints.trainers.rollback import is_same

Tree = dict[str, Any]


class Outputs:
    """Those of one `fit`. All ranks make the same calls."""

    def __init__(
        self, trainer: Any, session: Session, ordinal: int, saved: Tree | None, *, fits: int, cuts: bool
    ) -> None:
        """Read the journal, and pin the folders if this is the Trainer that has trained before the restart.

        Args:
            trainer: Just made, or about to fit.
            session: The script's.
            ordinal: How many Trainers the script has made before.
            saved: Rank 0's `state_dict` in the savepoint to resume.
            fits: How often this Trainer has trained before.
            cuts: Whether it is known that there is no savepoint if `saved` is None, so that old rows can be dropped.
        """
        self._trainer, self._warn, self._ordinal, self._saved = trainer, session.warn, ordinal, saved
        self._client, self._writes = session.client, session.client.rank == 0
        self._at_end, self._cuts = session.at_end, cuts
        self._replays = cuts and self._client.replays
        """A later training has a savepoint, and may have gone on with the same files. They stay as they are."""
        name = repr([self._client.record.name, session.trainings[0], ordinal, fits])
        self._run: str = saved["run"] if saved else hashlib.sha256(name.encode()).hexdigest()[:12]
        self._savepoints: int = saved["savepoints"] if saved else 0
        self._path = os.path.join(self._folder(), f".coxless-{self._run}")
        self._files = url_to_fs(self._path)[0]
        journal: Tree = {}
        # The other ranks take the versions from it, if they see it.
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            journal = json.loads(self._files.cat_file(self._path))
        self._folders: Tree | None = saved["folders"] if saved else journal.get("folders")
        self._names: dict[str, int] = journal.get("names", {})
        """For each checkpoint name that was given out, the number of savepoints before."""
        self._orphans = {name for name, after in self._names.items() if after >= self._savepoints}
        """The files that a failed start has written after its last savepoint."""
        self._orphans.update(saved["orphans"] if saved else ())
        self._obsolete: dict[str, int] = dict.fromkeys(saved["obsolete"] if saved else (), -1)
        """For each file to remove, the tick from which no savepoint names it as one of the best."""
        self.unnamed: set[str] = set()
        """The checkpoints that Lightning has saved since the last savepoint was written."""
        self._newest: dict[str, int] = dict(saved.get("newest", {})) if saved else {}
        """The checkpoints of the last step at which Lightning has saved any, each with that step."""
        self._unmute: Callable[[], object] = lambda: None
        self._is_pinned = False
        if self._folders is not None and self._folders["trainer"] == ordinal:
            self._pin(self._folders)

    def _versioned(self) -> list[Any]:
        kinds = stock(self._trainer, "loggers")
        return [each for each in self._trainer.loggers if isinstance(each, kinds.CSVLogger | kinds.TensorBoardLogger)]

    def _config_savers(self) -> list[Any]:
        kind = getattr(sys.modules.get(f"{package_of(self._trainer)}.cli"), "SaveConfigCallback", ())
        return [each for each in self._trainer.callbacks if isinstance(each, kind) and each.save_to_log_dir]

    def _folder(self) -> str:
        """One that the Trainer writes to anyway, and whose name has no version."""
        trainer = self._trainer
        given = [] if self._config_savers() else [getattr(each, "dirpath", 0) for each in trainer.checkpoint_callbacks]
        folders = [*(each.save_dir for each in self._versioned()), *given, trainer.default_root_dir]
        return str(next(filter(None, folders)))

    def _pin(self, folders: Tree) -> None:
        self._is_pinned = True
        for logger, version in zip(self._versioned(), folders["versions"], strict=False):
            if logger._version != version:
                logger._version, logger._experiment = version, None
        if self._writes:
            csv_rows.reopen(self._trainer)
            if self._replays:
                self._unmute = csv_rows.mute(self._trainer)
                self._at_end.callback(lambda: self._unmute())
            elif self._saved is None and self._cuts:
                csv_rows.cut(self._trainer, None, self._warn)
            for path in folders["configs"] if any(not each.already_saved for each in self._config_savers()) else ():
                if (files := url_to_fs(path)[0]).exists(path):
                    files.rm_file(path)  # it is written again

    def _claim_folders(self) -> None:
        savers = self._config_savers()
        folder = self._trainer.log_dir if savers else ""  # a collective
        if self._folders is not None and not self._is_pinned:
            self._pin(self._folders)
        elif self._folders is None and self._writes:
            paths = {os.path.join(folder, each.config_filename): each.already_saved for each in savers}
            own = [path for path, is_own in paths.items() if is_own or not url_to_fs(path)[0].exists(path)]
            versions = [each.version for each in self._versioned()]
            self._folders = {"trainer": self._ordinal, "versions": versions, "configs": own}
            if versions or own:
                self._write_journal()
        self._is_pinned = True

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Around one `fit`."""
        self._claim_folders()
        yield
        if self._writes and self._files.exists(self._path):
            self._files.rm_file(self._path)

    @contextmanager
    def watching_checkpoints(self) -> Iterator[None]:
        """Around the training, once the module has added its callbacks."""
        strategy = self._trainer.strategy
        with ExitStack() as stack:
            if self._writes:
                stack.enter_context(csv_rows.rewritten_atomically(self._trainer))
            stack.enter_context(overridden(strategy, "remove_checkpoint", self._remove_later))
            stack.enter_context(wrapped(strategy, "save_checkpoint", self._save))
            for saver in self._savers():
                stack.enter_context(overridden(saver, "file_exists", self._exists))
            yield
        strategy.barrier()  # all ranks have written the last savepoint
        if self._replays:
            return
        while self._obsolete:
            self._remove(self._obsolete.popitem()[0])
        best = [each.best_model_path for each in self._savers() if self._writes and each.best_model_path]
        if lost := [path for path in best if self._saved and not url_to_fs(path)[0].exists(path)]:
            self._warn(
                "The best checkpoint %s is missing. Either this start has another file system, or a later checkpoint "
                "has replaced it before the fault, and the repeated steps came out otherwise. No other is removed. "
                "Keep the Trainer's files on a disk that all machines share.",
                lost[0],
            )
        for path in () if lost else self._orphans:
            self._remove(path)

    def _savers(self) -> list[Any]:
        return callbacks_of(self._trainer, "ModelCheckpoint")

    def _exists(self, filepath: str, trainer: Any) -> bool:
        """Stands in for `ModelCheckpoint.file_exists`, which is asked just before a free name is taken."""
        taken = False
        if self._writes:
            is_free = filepath in self._orphans or filepath in self._obsolete
            taken = not is_free and url_to_fs(filepath)[0].exists(filepath)
            if not taken:
                self._orphans.discard(filepath)
                self._obsolete.pop(filepath, None)
                self._names[filepath] = self._savepoints
                self._write_journal()
        return bool(trainer.strategy.reduce_boolean_decision(taken, all=False))

    def _save(self, save: Callable[..., None], checkpoint: Tree, filepath: Any, *more: Any, **named: Any) -> None:
        """Wraps the strategy's `save_checkpoint`. A savepoint follows at the next update."""
        self.unnamed.add(os.fspath(filepath))
        step = self._trainer.global_step
        self._newest = {path: at for path, at in self._newest.items() if at == step} | {os.fspath(filepath): step}
        self._obsolete.pop(os.fspath(filepath), None)
        save(checkpoint, filepath, *more, **named)

    def _remove(self, path: str) -> None:
        strategy = self._trainer.strategy
        type(strategy).remove_checkpoint(strategy, path)

    def _remove_later(self, filepath: str | os.PathLike[str]) -> None:
        path = os.fspath(filepath)
        self._obsolete[path] = -1 if path in self.unnamed else self._client.tick + 1

    def remove_obsolete(self) -> None:
        """Remove the files that the last committed savepoint does not name."""
        if self._replays:
            return
        committed = self._client.committed() if self._obsolete else -1
        for path in [path for path, tick in self._obsolete.items() if tick <= committed]:
            self._remove(path)
            del self._obsolete[path]

    def _write_journal(self) -> None:
        folder, journal = os.path.dirname(self._path), {"folders": self._folders, "names": self._names}
        try:
            self._files.makedirs(folder, exist_ok=True)
            csv_rows.replace_text(self._files, self._path, json.dumps(journal))
        except OSError:  # Lightning itself may write only elsewhere, as to the folder of another logger
            self._warn(
                "The journal of checkpoint names cannot be written to %s, so a repeated step may save its checkpoint "
                "under a second name. Give the Trainer a default_root_dir that it can write to.",
                folder,
            )

    def state_dict(self) -> Tree:
        """A savepoint is being taken. Only that of rank 0 counts."""
        self._savepoints, self.unnamed = self._savepoints + 1, set()
        return {
            "run": self._run,
            "savepoints": self._savepoints,
            "folders": self._folders,
            "orphans": sorted(self._orphans),
            "newest": self._newest,
            "obsolete": list(self._obsolete),
            "rows": csv_rows.flush(self._trainer) if self._writes else [],
        }

    def is_newest(self, path: str) -> bool:
        """Whether this checkpoint was saved last, or is one that Lightning finds by itself for a resume."""
        trainer = self._trainer
        paths = [*self._newest, *self._orphans, trainer._checkpoint_connector._hpc_resume_path or ""]
        paths += [each.ckpt_path for each in callbacks_of(trainer, "OnExceptionCheckpoint")]
        for saver in self._savers():
            if saver.dirpath or self._is_pinned:  # else the look could choose a logger's version
                paths += saver._find_last_checkpoints(trainer)
        return any(is_same(path, each) for each in paths)

    def roll_back(self) -> None:
        """The training leaves its savepoint. The files and the rows of the later steps stay."""
        self._unmute()
        self._saved, self._replays, self._cuts, self._unmute = None, False, False, lambda: None
        self._names, self._orphans, self._obsolete, self._newest = {}, set(), {}, {}

    def resume(self) -> None:
        """The training is back at its savepoint."""
        if self._writes and self._saved is not None and not self._replays:
            csv_rows.cut(self._trainer, self._saved["rows"], self._warn)
