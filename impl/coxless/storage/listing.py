"""One row of `coxless checkpoints`, for a checkpoint of either way to train."""

from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from coxless.storage.files import Place


class Entry(NamedTuple):
    """One checkpoint, whole or not."""

    step: int
    name: str
    time: datetime | None
    size: int
    integrity: str
    notes: tuple[str, ...] = ()
    layout: str = ""
    """How a checkpoint of `DataParallel` is sharded. A savepoint has a slot for each rank, whatever its layout."""


def time_of(path: Place) -> datetime | None:
    """When a file was written, if the storage tells."""
    with suppress(OSError):
        return datetime.fromtimestamp(path.stat().st_mtime, UTC) if isinstance(path, Path) else path.modified()
    return None
