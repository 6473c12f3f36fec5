"""Early checks of the `--checkpoint` folder: an unsafe mount, or a path one level above or below the checkpoints."""

import re
import shlex
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from coxless.errors import CheckpointError
from coxless.protocol.text import printable
from coxless.stores.blocking_calls import Attempt

if TYPE_CHECKING:
    from coxless.storage.objects import Url

_LIMIT = 1.0
"""Seconds for the look: a mount that hangs must not delay the start."""
_NAMES = ("savepoint-[0-9]*", "position-[0-9]*")
SAVEPOINTS, DATA_PARALLEL = r"savepoint-\d{9,}", r"(set-aside-\d+-)?position-\d+\.pt|shard-\d+-of-\d+"


def refuse_unfit(folder: Path | Url, *, allow_delayed_writes: bool) -> None:
    """Raise UsageError if the folder's mount delays writes, or if the folder is itself a single checkpoint.

    A folder that fails or answers slowly passes here, and is left to the job's own checks.
    """
    from coxless.storage import mounts, requirements

    def check() -> None:
        mounts.check(folder, allow_delayed_writes=allow_delayed_writes)  # the job logs the warning
        requirements.refuse_single_checkpoint(folder)

    look = Attempt(check)
    try:
        with suppress(OSError):
            if look.ended(_LIMIT):
                look.result()
    except CheckpointError as error:
        raise click.UsageError(printable(str(error))) from None


def hint_about(folder: Path) -> str | None:
    """A warning if the folder has no checkpoints, and one next to it has."""
    look = Attempt(partial(_meant_for, folder))
    if not look.ended(_LIMIT) or (meant := look.result()) is None:
        return None
    return printable(
        f"{folder} has no checkpoints, so the job does not resume from disk. To resume from those in {meant}, "
        f"stop it and give --checkpoint {shlex.quote(str(meant))}"
    )


def kinds_in(folder: Path | Url) -> set[str]:
    """Which of `SAVEPOINTS` and `DATA_PARALLEL` have checkpoints in a folder, by the files' names. Raises OSError."""
    from coxless.storage.files import names_in

    return {kind for name in names_in(folder) for kind in (SAVEPOINTS, DATA_PARALLEL) if re.fullmatch(kind, name)}


def is_of_data_parallel(folder: Path | Url) -> bool:
    """Whether a folder is seen to have checkpoints of `DataParallel` alone."""
    look = Attempt(partial(kinds_in, folder))
    with suppress(OSError):
        return look.ended(10 * _LIMIT) and look.result() == {DATA_PARALLEL}
    return False


def _meant_for(folder: Path) -> Path | None:
    with suppress(OSError):  # whoever writes the checkpoints reports it
        if not _has_checkpoints(folder):
            if any(folder.match(name) for name in _NAMES) and folder.is_dir():
                return folder.parent
            # In a rescue folder, each crew of DataParallel has a folder of its own.
            return next(filter(_has_checkpoints, sorted([*folder.glob("*/"), *folder.glob("rescue/*/")])), None)
    return None


def _has_checkpoints(folder: Path) -> bool:
    return any(any(folder.glob(name)) for name in (*_NAMES, "shard-*-of-*/position-[0-9]*"))
