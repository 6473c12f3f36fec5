"""What is done alike with a folder on a disk and one in object storage."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coxless.errors import CheckpointError
from coxless.stores.objects import Url
from coxless.training.restart.mount import SLOW, doing


class OutageError(CheckpointError):
    """Object storage has failed, so nothing is known about its files."""


def names_in(folder: Path | Url, what: str = "it") -> list[str]:
    """List a folder. Raises OSError for a disk, and OutageError."""
    if isinstance(folder, Path):
        doing(f"listing {what}")
        return os.listdir(folder)
    doing(f"listing {what}", SLOW)
    with no_damage(folder):
        return folder.names()


@contextmanager
def no_damage(place: Path | Url) -> Iterator[None]:
    """Raise OutageError for a failure of object storage, since any other error of a read counts as damage."""
    try:
        yield
    except OSError as error:
        if isinstance(place, Path) or isinstance(error, FileNotFoundError):
            raise
        raise OutageError(f"the checkpoints cannot be read: {error}") from None
