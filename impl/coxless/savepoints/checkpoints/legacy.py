"""Tells who has written the `position-*` checkpoints in a folder. `coxless.savepoints.released` reads them.

Format:
    Release 0.3.0 wrote `position-POSITION.pt` for an elastic function, and with `--sharded` a folder
    `position-POSITION-STAMP/`. A job resumes from the newest sound one if there is no whole `savepoint-*`, also with
    another number of ranks. These files are never changed or deleted, and new checkpoints count on from the position.
"""

import re
from contextlib import suppress
from pathlib import Path

from coxless.errors import CheckpointError
from coxless.storage.files import Place, names_in

_FILE = re.compile(r"position-\d{9,}\.pt")
_OF_DATA_PARALLEL = re.compile(rf"{_FILE.pattern}|shard-\d+-of-\d+")
_SHARDED = re.compile(r"position-\d{9,}-[0-9a-f]{15}")
_SHARD = re.compile(r"shard-\d+-of-(\d+)\.json")
_ELASTIC = re.compile(rb"trains.{,16}the training.{,16}coxless\.elastic", re.DOTALL)
_HEAD = 512
"""Bytes. `torch.save` begins with its uncompressed pickle, and that with what is trained."""


def has_elastic(folder: Place) -> bool:
    """Whether an elastic function has left a checkpoint, which may be damaged. Raises OSError."""
    for name in sorted(names_in(folder), reverse=True):
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            if _FILE.fullmatch(name) and _ELASTIC.search(_head(folder / name)):
                return True
            if _SHARDED.fullmatch(name):
                counts = [int(found[1]) for found in map(_SHARD.fullmatch, names_in(folder / name)) if found]
                if set(counts) == {len(counts)}:
                    return True
    return False


def refuse_others(folder: Place) -> None:
    """Raises CheckpointError if there are such files: a job that began anew beside them would hide a mistake."""
    if other := max(filter(_OF_DATA_PARALLEL.fullmatch, names_in(folder)), default=None):
        raise CheckpointError(
            f"{folder} holds checkpoints of DataParallel or damaged ones, such as {other}, and this script cannot "
            "continue from those. Run the script that wrote them, or give another folder"
        )


def _head(path: Place) -> bytes:
    with path.open("rb") if isinstance(path, Path) else path.reading() as file:
        return file.read(_HEAD)
