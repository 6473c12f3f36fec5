"""When a standby is started, and whether a restart is warm. These functions do no I/O, and read no clock."""

import math
from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

from coxless.launcher.standby.imports import NATIVE, Import

START_AFTER = 5.0
"""Seconds of training before an automatic standby starts, so that it slows neither the set-up nor a short job."""
BUSY_START_AFTER = 60.0
"""The same if its imports would take a core from the ranks. They take several seconds, so about a tenth of this."""
LOAD_WINDOW = 4.0
"""Seconds over which the ranks' load is measured. The first window ends before `START_AFTER`."""
_IDLE_CORE = 0.75
LEAST_ROOM = 1 << 30
"""The bytes of free memory that an automatic standby needs. It holds modules, and none of the training state."""
SETS_ANEW = (
    "the script sets {} before it imports {}, and not to the same value in each process. Set it after the import, if "
    "that works"
)


class Phase(Enum):
    """Of the standby process."""

    ABSENT = auto()
    IMPORTING = auto()
    READY = auto()


class Facts(NamedTuple):
    """What the launcher knows of its standby."""

    phase: Phase
    automatic: bool = False
    dropped: str = ""
    """Why the run has none any more."""
    trained: float = 0.0
    """Seconds for which all ranks here have been in their tracked loops, or in a crew."""
    has_room: bool = True
    stale: str = ""
    """Why its imports are not those that a new process would make."""
    idle_cores: float = math.inf
    """That the ranks leave."""
    has_restarted: bool = False
    """Whether the job has, since it began to train."""
    age: float = 0.0
    """Seconds since its process was started."""


def why_not_started(facts: Facts) -> str:
    """Why no standby may be started now; "" if one may."""
    if facts.dropped or not facts.automatic:
        return facts.dropped
    if facts.trained < START_AFTER:
        return f"the standby starts after {START_AFTER:g} s of training" + " with coxless" * (not facts.trained)
    if facts.trained < BUSY_START_AFTER and facts.idle_cores < _IDLE_CORE and not facts.has_restarted:
        return "the ranks have left no core idle for the standby's imports"
    return "" if facts.has_room else f"a standby needs {LEAST_ROOM >> 30} GiB of free memory"


def why_cold(facts: Facts) -> str:
    """Why a rank has to start as a new Python; "" if it may be a fork of the standby."""
    if facts.phase is Phase.READY:
        return facts.stale
    if facts.phase is Phase.IMPORTING:
        return f"the standby is still importing, {facts.age:.0f} s after its start"
    return why_not_started(facts) or "the standby starts once a rank has imported torch"


def why_unfit(imports: Iterable[Import]) -> str:
    """Why no standby can serve ranks that have made these imports; "" if one may."""
    for each in imports:
        if each.differs:
            return each.differs
        if each.name in NATIVE and each.disputed:
            return SETS_ANEW.format(each.disputed[0], each.name)
    return ""
