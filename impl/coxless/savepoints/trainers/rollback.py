"""Whether the checkpoint in a Trainer's argument wins over the job's savepoint.

A new launch rolls back if `ckpt_path=` or `resume_from_checkpoint=` names a checkpoint of the framework, which then
loads it as it does without coxless. The savepoint wins over the same path as at the last launch, the script's newest
checkpoint, `True`, a `last.ckpt`, and Lightning's checkpoints of a requeue or an exception.

The job's checkpoints from before a rollback are never pruned, and `--resume-from` returns to one. The steps of coxless
count on, so they are then ahead of the Trainer's `global_step`. Lightning's loggers append to the same version.
"""

import os
from collections.abc import Callable
from enum import Enum
from typing import Any

from coxless.protocol.text import printable
from coxless.savepoints.rank.session import Session


class ArgumentMeaning(Enum):
    """What the argument means. The value is what the user is told."""

    UNCHANGED = ""
    NEWEST = "is the script's newest checkpoint, so the job goes on from its savepoint. To load the file, name a copy."
    UNKNOWN = (
        "is not loaded, since the savepoint has not recorded whether this argument is new. To go back to that "
        "checkpoint, name a copy of it in the next launch."
    )
    ROLLBACK = "is a rollback: the training goes on from there, and not from its savepoint. The job's checkpoints stay."


def named(argument: Any) -> str:
    """The path in an argument as a savepoint records it; "" if it names none."""
    return os.fspath(argument) if isinstance(argument, str | os.PathLike) else ""


def is_same(path: str, other: str) -> bool:
    """Whether two paths or URLs name one file."""
    return bool(path and other) and os.path.realpath(path) == os.path.realpath(other)


def verdict(given: str, last: str | None, is_newest: Callable[[str], bool]) -> ArgumentMeaning:
    """Judge the argument of a new launch. last: that of the launch before, or None if it is not known."""
    if not given or is_same(given, last or ""):
        return ArgumentMeaning.UNCHANGED
    if is_newest(given):
        return ArgumentMeaning.NEWEST
    return ArgumentMeaning.UNKNOWN if last is None else ArgumentMeaning.ROLLBACK


def rolls_back(session: Session, argument: str, given: str, last: str | None, is_newest: Callable[[str], bool]) -> bool:
    """Leave the savepoint if the argument asks for that, and return whether it does."""
    client = session.client
    found = verdict(given, last, is_newest) if client.is_new_launch else ArgumentMeaning.UNCHANGED
    if found is ArgumentMeaning.ROLLBACK:
        client.roll_back(argument)
    if found.value and not client.rank:
        session.warn("%s=%s %s", argument, printable(given), found.value)
    return found is ArgumentMeaning.ROLLBACK
