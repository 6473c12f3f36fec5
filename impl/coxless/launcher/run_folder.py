"""The temporary folder of a run."""

import contextlib
import json
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # a rank loads this module before its script, and so before torch
    from coxless.runtime.moving import Whereabouts

RESCUE_FOLDER = "rescue"
LEDGER_FILE = "ledger"
STANDBY_FOLDER = "standby"
WHEREABOUTS_FILE = "store.json"
_BLOCK = 4096


def write_whereabouts(folder: Path, whereabouts: Whereabouts) -> None:
    """Replace the file through which the ranks follow the store. Raises OSError.

    A spare file reserves a block for the next call, which then works on a full disk too.
    """
    folder.mkdir(mode=0o700, exist_ok=True)
    spare = folder / f"{WHEREABOUTS_FILE}.partial"
    with open(os.open(spare, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        file.write(json.dumps(whereabouts).encode("ascii"))
        file.truncate()
    spare.replace(folder / WHEREABOUTS_FILE)
    with contextlib.suppress(OSError):
        spare.write_bytes(bytes(_BLOCK))


def lacks_last_checkpoint(folder: Path) -> bool:
    """Whether a rank of `DataParallel` has noted that its checkpoint folder has not confirmed the last state."""
    return any((folder / RESCUE_FOLDER).rglob(".unsaved-*"))


def clean_up(folder: Path, *, finished: bool) -> Path | None:
    """Delete the folder, except for the state that the ranks of a failed run have saved there.

    Args:
        folder: that of the run.
        finished: the run exits with 0, and the launcher has rescued no savepoint.

    Returns:
        The folder of the newest whole state that is kept.
    """
    rescue = folder / RESCUE_FOLDER
    savepoints = [each.parent for each in rescue.glob("savepoint-*/manifest.json")]
    saved = [*rescue.rglob("position-*.pt"), *savepoints]
    newest = max(saved, key=os.path.getmtime, default=None)  # each crew has a folder
    parts = any(rescue.rglob("part.json"))  # other machines have the rest
    if finished or (newest is None and not parts):
        shutil.rmtree(folder, ignore_errors=True)
        return None
    for entry in set(folder.iterdir()) - {rescue}:
        shutil.rmtree(entry, ignore_errors=True)
        with contextlib.suppress(OSError):
            entry.unlink()
    return newest and newest.parents[newest.parent.name.startswith("shard-")]
