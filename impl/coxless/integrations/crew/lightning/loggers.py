"""Lets Lightning's loggers go on in the same folder, on another rank or after a restart."""

import csv
import io
import posixpath
import tempfile
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from coxless._internal.patching import skipped, wrapped
from coxless.integrations.crew.job import Job
from coxless.savepoints.trainers.lightning.packages import stock
from coxless.storage.objects import Url
from coxless.training.restart.catalogue import listed


class Loggers:
    """The loggers of one `fit`. Their lines wait for the commit, and go through the job's outbox."""

    def __init__(self, trainer: Any, job: Job, undo: ExitStack) -> None:
        """Make it before anything has asked a logger for its folder. `undo` ends the wrapping."""
        self._job, self._writers = job, dict[int, Any]()
        self.rows = [0] * len(trainer.loggers)
        """How many lines each logger has got."""
        kinds, folder = stock(trainer, "loggers"), job.folder(trainer.default_root_dir)
        for number, logger in enumerate(trainer.loggers):
            is_new = True
            if folder and isinstance(logger, kinds.CSVLogger | kinds.TensorBoardLogger):
                is_new = _share_version(logger, folder, f"logger-{number}-version-")
            if isinstance(logger, kinds.CSVLogger) and (not is_new or logger._experiment is None):
                self._writers[number] = writer = _writer_of(logger, is_new=is_new)
                if writer._fs.isfile(posixpath.join(writer.log_dir, writer.NAME_HPARAMS_FILE)):
                    undo.enter_context(skipped(logger, "log_hyperparams"))  # this launch may be refused for its own
            undo.enter_context(wrapped(logger, "log_metrics", partial(self._log, number, logger)))

    def _log(self, number: int, logger: Any, log: Any, metrics: Any, step: int | None = None) -> None:
        def write() -> None:
            log(metrics, step)
            logger.save()

        self.rows[number] += 1
        self._job.output(write)

    def take_over(self, *, is_resume: bool) -> None:
        """Go on in the CSV files. At a resume, drop the rows of the steps that are repeated."""
        for number, writer in self._writers.items():
            if not writer._fs.isfile(path := writer.metrics_file_path):
                continue
            text = writer._fs.read_text(path, newline="")
            header, *rows = list(csv.reader(io.StringIO(text[: text.rfind("\n") + 1]))) or [[]]
            if not header:
                writer._fs.rm_file(path)
            elif not text.endswith("\n") or (is_resume and len(rows) > self.rows[number]):
                with writer._fs.open(f"{path}.new", "w", newline="") as file:
                    csv.writer(file).writerows([header, *(rows := rows[: self.rows[number]] if is_resume else rows)])
                writer._fs.mv(f"{path}.new", path)
            writer.metrics_keys = header
            self.rows[number] = max(self.rows[number], len(rows))  # some lines are only logged by the first rank


def _share_version(logger: Any, folder: Path | Url, prefix: str) -> bool:
    """Give a logger the version that the checkpoint folder names, or else name its own. Return whether that is new."""
    is_chosen, version = logger._version is not None, logger.version  # first: a rank names it before it makes a folder
    if isinstance(folder, Path):
        folder.mkdir(parents=True, exist_ok=True)
    names = [name for name in listed(folder) if name.startswith(prefix)]
    if not names:
        (folder / f"{prefix}{'chosen' if is_chosen else version}").write_bytes(b"")
    elif (named := min(names).removeprefix(prefix)).isdigit() and not is_chosen:
        logger._version = int(named)
    return not names


def _writer_of(logger: Any, *, is_new: bool) -> Any:
    """Give a CSVLogger its writer. That deletes the file which it finds, so it is made in an empty folder."""
    with tempfile.TemporaryDirectory() as empty:
        writer = logger._experiment = stock(logger, "loggers.csv_logs").ExperimentWriter(empty)
    writer.log_dir, writer._fs = logger.log_dir, logger._fs
    writer.metrics_file_path = posixpath.join(logger.log_dir, writer.NAME_METRICS_FILE)
    writer._fs.makedirs(logger.log_dir, exist_ok=True)
    for name in (writer.NAME_METRICS_FILE, writer.NAME_HPARAMS_FILE) if is_new else ():
        with suppress(FileNotFoundError):
            writer._fs.rm_file(posixpath.join(logger.log_dir, name))
    with suppress(FileNotFoundError), writer._fs.open(writer.metrics_file_path, "r", newline="") as file:
        writer.metrics_keys = next(csv.reader(file), [])
    return writer
