"""Keeps each row in the file of a CSVLogger once. Only rank 0 calls these functions."""

import csv
import io
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from coxless._internal.patching import replaced, skipped
from coxless.savepoints.trainers.lightning.packages import stock

_continued: weakref.WeakSet[Any] = weakref.WeakSet()
"""The writers that have the rows of an earlier training."""


def _loggers(trainer: Any) -> list[Any]:
    return [each for each in trainer.loggers if isinstance(each, stock(trainer, "loggers").CSVLogger)]


def reopen(trainer: Any) -> None:
    """Let the loggers continue their files. A new writer of Lightning's would delete them."""
    module = stock(trainer, "loggers.csv_logs")
    kind = type("ExperimentWriter", (module.ExperimentWriter,), {"_check_log_dir_exists": lambda _: None})
    for logger in _loggers(trainer):
        with replaced(module, "ExperimentWriter", kind):
            writer = logger.experiment
        writer.__class__ = module.ExperimentWriter
        writer.metrics_keys = _read(writer)[0]


@contextmanager
def rewritten_atomically(trainer: Any) -> Iterator[None]:
    """Lightning rewrites the file in place for a new column, where a kill would lose all rows."""
    with ExitStack() as stack:
        for logger in _loggers(trainer):
            _continued.add(logger.experiment)
            stack.enter_context(
                replaced(logger.experiment, "_rewrite_with_new_header", partial(_write, logger.experiment))
            )
        yield


def mute(trainer: Any) -> Callable[[], None]:
    """Drop new rows, since the files have them. Returns what ends that."""
    stack = ExitStack()
    for logger in _loggers(trainer):
        stack.enter_context(skipped(logger.experiment, "log_metrics"))
    return stack.close


def flush(trainer: Any) -> list[int]:
    """Write what the loggers hold back, and return how many rows each has."""
    counts = []
    for writer in (each.experiment for each in _loggers(trainer)):
        writer.save()
        counts.append(max(_content(writer).count(b"\r\n") - 1, 0))
    return counts


def cut(trainer: Any, counts: Sequence[int] | None, warn: Callable[..., None]) -> None:
    """Drop the rows that were logged after `flush`, or all: they are logged again."""
    for index, writer in enumerate(each.experiment for each in _loggers(trainer)):
        if counts is None and writer in _continued:
            continue
        count = counts[index] if counts and index < len(counts) else 0
        writer.metrics.clear()
        writer.metrics_keys, rows = _read(writer)
        if len(rows) < count:
            warn(
                "%s has %d rows, and had %d at the savepoint. "
                "Keep the Trainer's files on a disk that all machines share.",
                writer.metrics_file_path,
                len(rows),
                count,
            )
        if rows[:count]:
            _write(writer, writer.metrics_keys, count)
        elif writer._fs.isfile(writer.metrics_file_path):
            writer._fs.rm_file(writer.metrics_file_path)
            writer.metrics_keys = []


def _content(writer: Any) -> bytes:
    path = writer.metrics_file_path
    return bytes(writer._fs.cat_file(path)) if writer._fs.isfile(path) else b""


def _read(writer: Any) -> tuple[list[str], list[dict[str, Any]]]:
    reader = csv.DictReader(io.StringIO(_content(writer).decode(), newline=""))
    return list(reader.fieldnames or ()), list(reader)


def _write(writer: Any, names: Sequence[str], count: int | None = None) -> None:
    text = io.StringIO(newline="")
    rows = csv.DictWriter(text, names, extrasaction="ignore")
    rows.writeheader()
    rows.writerows(_read(writer)[1][:count])
    replace_text(writer._fs, writer.metrics_file_path, text.getvalue())


def replace_text(files: Any, path: str, text: str) -> None:
    """Write a small file so that a kill leaves the old content or the new. files: a file system of fsspec."""
    files.pipe_file(f"{path}.new", text.encode())
    files.mv(f"{path}.new", path)
