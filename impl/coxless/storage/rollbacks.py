"""The record of a checkpoint folder's rollbacks, and the checkpoint that a value of `--resume-from` names."""

import json
import re
from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from coxless._internal.codec import typed
from coxless.errors import CheckpointError, RefusalError
from coxless.protocol.text import printable
from coxless.storage import files
from coxless.storage.files import Place

ROLLBACKS = "rollbacks.json"


class RollbackError(CheckpointError, RefusalError):
    """The folder has no checkpoint that `--resume-from` could take. A restart would not mend that."""


class Rollback(NamedTuple):
    """One rollback, and the state of the folder after it. Checkpoints are given by name."""

    request: str = ""
    """The value of `--resume-from`, or the name of a Trainer's argument."""
    job: str = ""
    target: str = ""
    """Empty if a Trainer has gone back to a file of its own."""
    kept: tuple[str, ...] = ()
    """These are never pruned."""
    set_aside: tuple[str, ...] = ()
    """Those of the kept ones that are resumed only on request."""


def read(folder: Place) -> tuple[Rollback, ...]:
    """The rollbacks in their order. Raises OSError, or CheckpointError if the file is damaged."""
    try:
        entries = files.read_json(folder, ROLLBACKS)
        return tuple(typed(Rollback, [each[name] for name in Rollback._fields]) for each in entries)
    except FileNotFoundError:
        if ROLLBACKS in files.names_in(folder):  # an outage
            raise
        return ()
    except ValueError, TypeError, LookupError:
        raise CheckpointError(
            f"{folder / ROLLBACKS} is damaged, so it is not known which checkpoints were set aside. Delete that file, "
            "and choose a checkpoint with --resume-from"
        ) from None


def write(folder: Place, history: Sequence[Rollback]) -> None:
    """Replace the record. Raises OSError."""
    files.overwrite(folder, ROLLBACKS, json.dumps([each._asdict() for each in history], indent=1).encode())


def latest(history: Sequence[Rollback]) -> Rollback:
    """The entry that describes the folder now."""
    return history[-1] if history else Rollback()


def named(request: str, steps: Mapping[str, int], set_aside: Container[str]) -> list[str]:
    """Return the checkpoints that a request names. One that is set aside counts only if no other does.

    `request` is a step or a name, with or without a label. `steps` has the steps by name. Raises ValueError.
    """
    wanted = request.partition(":")[0].rstrip("/").removesuffix(".pt")
    wanted = re.sub(r".*/(?=savepoint-|position-|set-aside-)", "", wanted)  # as a shell completes it
    wanted = str(int(wanted)) if wanted.isdecimal() else wanted
    found = [name for name, step in steps.items() if wanted in (str(step), name, name.partition("/")[0])]
    if current := [name for name in found if name not in set_aside]:
        return current
    if len(found) > 1:
        raise ValueError(f"that step has several checkpoints, so give one of {', '.join(found)}")
    if not found:
        listed = ", ".join(map(str, sorted({*steps.values()})[-20:]))
        raise ValueError(f"it has whole checkpoints only of the steps {listed}" if listed else "it has no checkpoints")
    return found


def refusal(request: str, folder: Place, reason: object) -> CheckpointError:
    """The error for a request that cannot be applied."""
    told = f"--resume-from {request} cannot be resumed from {folder}: {reason}. 'coxless checkpoints' lists them"
    return RollbackError(printable(told))


def repetition(request: str, history: Sequence[Rollback]) -> str:
    """The warning for a request that the folder has seen before."""
    return (
        f"--resume-from {request} was applied by an earlier launch, so the job goes on from its newest checkpoint. "
        f"To roll back again, add a new label: {request.partition(':')[0]}:{len(history) + 1}"
    )
