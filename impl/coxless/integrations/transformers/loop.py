"""Where the Trainer's loop is."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any


class Place(StrEnum):
    """Where in the Trainer's loop a savepoint lies."""

    BEGUN = "begun"
    """After on_train_begin."""
    UPDATED = "updated"
    """Just after the optimizer's step. The scheduler's step, the callbacks and the log are still due."""
    SAVING = "saving"
    """After the log and the evaluation of a step or an epoch, before its checkpoint."""
    REPORTED = "reported"
    """After that checkpoint, or after an evaluation without one."""
    FINISHED = "finished"
    """At the end of train(), with the best model loaded."""


@dataclass
class Loop:
    """What the loop has in local variables."""

    started: float
    """The time of the first entry's train(), in seconds since 1970."""
    first_size: int
    """The number of ranks at that time."""
    checkpoint: str | None = None
    """The framework's checkpoint that the training began from, until its epoch is under way."""
    batches_in_checkpoint: int = 0
    epoch: int = 0
    length: int = 0
    """The batches of a rank in this epoch."""
    fraction: float = 0.0
    """Of this epoch, after the last update."""
    epoch_ends: bool = False
    grad_norm: Any = None
    learning_rate: Any = None
    checkpoint_ages: dict[str, int] = field(default_factory=dict)
    """Before the save that is under way."""
    output: list[Any] | None = None
    """What train() has returned."""
