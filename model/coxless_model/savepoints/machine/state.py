"""The state of a machine. Only the properties read the contents of the slots and the crew's last commit."""

from typing import NamedTuple

from coxless_model.savepoints.machine.ledger import Ledger, Savepoint

FIRST_TICK = 1
# Where a rank is: without a process or before its resume, at a boundary, told to wait there, and the phases of a write.
DOWN, RUNNING, WAITING, TOLD, COPYING, SEALED = "down", "running", "waiting", "told", "copying", "sealed"
WRITING = (TOLD, COPYING, SEALED)


class Copy(NamedTuple):
    """The contents of a sealed slot."""

    number: int
    """The savepoint that its header names."""
    tick: int
    """The boundary at which its rank really was."""


class Rank(NamedTuple):
    slots: tuple[Copy | None, ...] = (None, None)
    """None: void. They outlive the process."""
    at: str = DOWN
    tick: int = 0
    writes: Savepoint | None = None
    reads: Savepoint | None = None
    """From the answer to its resume until it has read this savepoint in the slots of all ranks."""


class Budgets(NamedTuple):
    crashes: int = 0
    failed_votes: int = 0
    """A copy fails, or the launcher gives up a round."""
    store_losses: int = 0
    """A yes ends as not committed."""
    vetoes: int = 0
    """Another machine aborts a tick, or outvotes a yes. `mirrors/` has the reasons for what the ledger does then."""
    stalls: int = 0
    """A checkpoint takes so long that the launcher adds a third slot, or that a rank gives up its wait."""


class Start(NamedTuple):
    """The processes that the launcher has started together."""

    alive: frozenset[int]
    unanswered: frozenset[int]
    """The ranks that wait for the answer to their resume."""
    chosen: bool = False
    savepoint: Savepoint | None = None
    """What they resume, once it is chosen, and until all have the answer."""


class Shared(NamedTuple):
    ledger: Ledger
    start: Start
    budgets: Budgets
    vote: bool | None = None
    """On its way to the crew."""
    decision: bool | None = None
    """On its way to the launcher."""
    checkpoint: Savepoint | None = None
    """What the checkpoint writer reads, in the slots of all ranks."""
    last_commit: Savepoint | None = None
    """The crew's, which the ledger may not have yet."""
    wrong: tuple[str, str] | None = None
    """A property that a step has violated, and how."""
