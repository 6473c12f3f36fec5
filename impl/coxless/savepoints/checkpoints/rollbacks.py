"""The rollbacks of a checkpoint folder. They are recorded in one file, so nothing is moved, and each is atomic."""

import json
import re
from collections.abc import Sequence
from typing import NamedTuple

from coxless._internal.codec import typed
from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints.catalogue import Found, folder_of
from coxless.storage import files
from coxless.storage.files import Place

ROLLBACKS = "rollbacks.json"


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


def step_in(request: str) -> int:
    """The step in a value of `--resume-from`."""
    return int(found[0]) if (found := re.search(r"\d+", request)) else 0


def chosen(request: str, found: Sequence[Found], before: Rollback) -> Found:
    """The checkpoint that a value of `--resume-from` names. Raises ValueError."""
    wanted, whole = request.partition(":")[0], [each for each in found if each.manifest]
    named = [each for each in whole if wanted in (str(each.saved.step), folder_of(each.saved), each.name)]
    if current := [each for each in named if each.name not in before.set_aside]:
        return max(current, key=lambda each: each.order)
    if len(named) > 1:
        raise ValueError(f"that step has several checkpoints, so give one of {', '.join(e.name for e in named)}")
    if not named:
        steps = ", ".join(map(str, sorted({each.saved.step for each in whole})[-20:]))
        raise ValueError(f"it has whole checkpoints only of the steps {steps}" if steps else "it has no savepoints")
    return named[0]


def to_checkpoint(request: str, job: str, target: Found, found: Sequence[Found], before: Rollback) -> Rollback:
    """Set aside all that could win over the target. If that was set aside itself, the others are not its past."""
    is_other_branch = target.name in before.set_aside
    later = {each.name for each in found if is_other_branch or each.order > target.order}
    aside = later.union(before.set_aside) - {target.name}
    return Rollback(request, job, target.name, tuple(sorted({*before.kept, *aside, target.name})), tuple(sorted(aside)))


def to_own_file(request: str, job: str, found: Sequence[Found], before: Rollback) -> Rollback:
    """Keep all checkpoints. The job's count of updates goes on, so its next checkpoint wins over them."""
    return Rollback(request, job, "", tuple(sorted({*before.kept, *(each.name for each in found)})), before.set_aside)
