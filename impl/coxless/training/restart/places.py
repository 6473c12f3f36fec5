"""Lists folders on a disk or in object storage, and distinguishes an outage from a damaged file."""

from collections.abc import Iterator
from contextlib import contextmanager
from errno import EINVAL, EISDIR, ENOENT, ENOTDIR, EROFS
from pathlib import Path

from coxless.errors import CheckpointError
from coxless.storage import files
from coxless.storage.objects import Url
from coxless.training.restart.mount import SLOW, doing

_DAMAGE = (None, ENOENT, ENOTDIR, EISDIR, EINVAL)
"""The errnos that mean a bad file rather than a failing disk. EINVAL: a truncated file causes a negative seek."""


class OutageError(CheckpointError):
    """The storage has failed, so nothing is known about its files."""


def names_in(folder: Path | Url, what: str = "it") -> list[str]:
    """Return the names in a folder. `what` is how the log refers to the folder if the listing hangs.

    Raises OutageError if the storage fails, and OSError if a local folder is missing.
    """
    doing(f"listing {what}", SLOW if isinstance(folder, Url) else None)
    with as_outage(folder):
        return files.names_in(folder)


def fresh_names_in(folder: Path | Url) -> list[str]:
    """Return the names in a folder, from a listing that is not stale: it must show a file written for the purpose.

    A read-only or full folder is listed without that check. Raises OutageError if the storage fails or the listing
    stays stale.
    """
    doing("listing it", SLOW)
    try:
        return files.fresh_names_in(folder)
    except OSError as error:
        if not isinstance(error, PermissionError | FileNotFoundError | NotADirectoryError) and error.errno != EROFS:
            raise OutageError(f"the checkpoints cannot be listed: {error}") from None
    return names_in(folder)


@contextmanager
def as_outage(place: Path | Url) -> Iterator[None]:
    """Convert an OSError of the storage in the block to OutageError, so that it is not mistaken for a corrupt file.

    `place` is what the block reads. An OSError that means a missing or damaged file passes unchanged.
    """
    try:
        yield
    except OSError as error:
        if isinstance(error, FileNotFoundError) or (isinstance(place, Path) and error.errno in _DAMAGE):
            raise
        raise OutageError(f"the checkpoints cannot be read: {error}") from None
