"""Keeps the folder of a logger the same in all entries, and each row of a CSV file there once."""

from __future__ import annotations

import csv
import io
from collections.abc import Sequence
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.loggers.csv_logs import ExperimentWriter

from coxless.integrations.lightning.files import replace_text


class _Writer(ExperimentWriter):  # type: ignore[misc]  # Lightning's types are not followed
    """Counts its rows, and continues a file that Lightning's writer would delete."""

    def __init__(self, log_dir: str, *, continuing: bool) -> None:
        self._continuing, self.rows = continuing, 0
        super().__init__(log_dir)

    def _check_log_dir_exists(self) -> None:
        if self._continuing:
            self.metrics_keys = self._read()[0]
        else:
            super()._check_log_dir_exists()

    def log_metrics(self, metrics_dict: dict[str, float], step: int | None = None) -> None:
        super().log_metrics(metrics_dict, step)
        self.rows += 1

    def cut(self, rows: int) -> None:
        """Drop all rows but the first ones."""
        self.metrics.clear()
        self.rows = rows
        self.metrics_keys, found = self._read()
        if self.metrics_keys:
            self._write(self.metrics_keys, found[:rows])
        elif self._fs.isfile(self.metrics_file_path):  # killed before the header was written
            self._fs.rm_file(self.metrics_file_path)

    def _rewrite_with_new_header(self, fieldnames: list[str]) -> None:
        self._write(fieldnames, self._read()[1])

    def _read(self) -> tuple[list[str], list[dict[str, Any]]]:
        if not self._fs.isfile(self.metrics_file_path):
            return [], []
        reader = csv.DictReader(io.StringIO(self._fs.cat_file(self.metrics_file_path).decode(), newline=""))
        return list(reader.fieldnames or ()), list(reader)

    def _write(self, names: Sequence[str], rows: list[dict[str, Any]]) -> None:
        text = io.StringIO(newline="")
        writer = csv.DictWriter(text, names, extrasaction="ignore")
        writer.writeheader()
        writer.writerows(rows)
        replace_text(self.metrics_file_path, text.getvalue())


def versions(trainer: Trainer) -> list[int | str | None]:
    """The version of each logger that takes the next free folder. Asking for it makes no folder."""
    return [each.version if isinstance(each, CSVLogger | TensorBoardLogger) else None for each in trainer.loggers]


def pin(trainer: Trainer, pinned: Sequence[int | str | None], *, continuing: bool) -> None:
    """Give the loggers these versions. With `continuing`, they add to the files that are there."""
    for logger, version in zip(trainer.loggers, pinned, strict=False):
        if not isinstance(logger, CSVLogger | TensorBoardLogger) or version is None:
            continue
        earlier = logger._experiment
        if logger._version != version:
            logger._version, logger._experiment = version, None
        if isinstance(logger, CSVLogger) and trainer.is_global_zero:
            writer = logger._experiment = _Writer(logger.log_dir, continuing=continuing or earlier is not None)
            if earlier is not None:  # the script has used the logger already
                writer.hparams, writer.metrics = earlier.hparams, earlier.metrics
                writer.rows = len(writer._read()[1]) + len(writer.metrics)


def _writers(trainer: Trainer) -> list[_Writer]:
    return [writer for each in trainer.loggers if isinstance(writer := getattr(each, "_experiment", None), _Writer)]


def flushed_rows(trainer: Trainer) -> list[int]:
    """Write what the CSV loggers hold back, and return how many rows each has."""
    for writer in (writers := _writers(trainer)):
        writer.save()
    return [writer.rows for writer in writers]


def cut(trainer: Trainer, rows: Sequence[int]) -> None:
    """Drop the rows that were logged after `flushed_rows`: they will be logged again."""
    for writer, count in zip(_writers(trainer), rows, strict=False):
        writer.cut(count)
