"""The decisions about the slots of each rank. It does no I/O, and reads no clock.

A savepoint is a *round*: each rank writes the same one of its slots at the same boundary of its loop, and then the
launcher votes in one iteration of the crew. Three things hold whenever a process dies:

- P1: All ranks of a start resume the same savepoint, the last committed one.
- P2: A slot that is being written is never read.
- P3: The slot of the last committed savepoint is never written.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

NEVER = (1 << 63) - 1
"""A tick that no rank reaches."""


class Saved(NamedTuple):
    """A savepoint as all machines and the checkpoints name it."""

    number: int
    """The number in the headers of the slots."""
    tick: int
    step: int
    """The updates so far."""
    ranks: int


class Phase(Enum):
    """How far a round has come."""

    OPEN = auto()
    FAILED = auto()
    """A rank cannot take part. Its vote will be no."""
    VOTED = auto()


class Answer(Enum):
    """What a rank is told at a boundary."""

    WRITE = auto()
    WAIT = auto()
    """Ask again when the ledger has changed."""
    SKIP = auto()


@dataclass(frozen=True)
class Savepoint:
    """One savepoint, committed or not."""

    number: int
    """No two rounds of a launcher have the same."""
    slot: int
    tick: int
    """The boundary at which it is taken. Later boundaries have higher ticks."""


@dataclass(frozen=True)
class Round:
    """A savepoint that is not decided yet."""

    savepoint: Savepoint
    phase: Phase = Phase.OPEN
    writing: frozenset[int] = frozenset()
    whole: frozenset[int] = frozenset()
    """The ranks whose copy is complete."""


@dataclass(frozen=True)
class Ledger:
    """What the launcher knows of its slots."""

    ranks: int
    committed: Savepoint | None = None
    round: Round | None = None
    rounds: int = 0
    """The number of the latest round."""
    pinned: int | None = None
    """The slot from which a checkpoint is being written."""
    aborted: int = -1
    """On several machines: no savepoint of this start up to this tick can be committed any more."""
    slots: int = 2
    """Of each rank. With a third, savepoints go on while a checkpoint is written."""


def ask(ledger: Ledger, rank: int, tick: int) -> tuple[Ledger, Answer]:
    """A rank wants to write at this boundary. With WRITE, its slot is that of `ledger.round`."""
    current = ledger.round
    if tick <= ledger.aborted:
        return ledger, Answer.SKIP
    if current is None:
        slot = free_slot(ledger)
        if slot == ledger.pinned:
            return ledger, Answer.WAIT
        if ledger.committed is not None and tick <= ledger.committed.tick:
            return ledger, Answer.SKIP
        opened = Round(Savepoint(ledger.rounds + 1, slot, tick), writing=frozenset({rank}))
        return replace(ledger, round=opened, rounds=ledger.rounds + 1), Answer.WRITE
    if tick > current.savepoint.tick:
        return passed(ledger, rank, tick), Answer.WAIT
    if tick < current.savepoint.tick or current.phase is not Phase.OPEN:
        return ledger, Answer.SKIP
    return replace(ledger, round=replace(current, writing=current.writing | {rank})), Answer.WRITE


def free_slot(ledger: Ledger) -> int:
    """The slot that the next round writes. It is the pinned one only if there is no other."""
    free = [each for each in range(ledger.slots) if ledger.committed is None or each != ledger.committed.slot]
    return next((each for each in free if each != ledger.pinned), free[0])


def add_slot(ledger: Ledger) -> Ledger:
    """Use a third slot whenever the other two are taken."""
    return replace(ledger, slots=3)


def passed(ledger: Ledger, rank: int, tick: int) -> Ledger:
    """A rank was seen at this tick. If it has gone beyond the open round without writing, the round fails."""
    current = ledger.round
    if current is None or tick <= current.savepoint.tick or rank in current.whole:
        return ledger
    return fail(ledger)


def written(ledger: Ledger, rank: int, *, whole: bool) -> Ledger:
    """A rank that was told to write has ended that. whole: its copy is complete."""
    current = ledger.round
    assert current is not None
    done = replace(current, writing=current.writing - {rank}, whole=current.whole | {rank} if whole else current.whole)
    return replace(ledger, round=done) if whole else fail(replace(ledger, round=done))


def fail(ledger: Ledger) -> Ledger:
    """The open round cannot become a savepoint."""
    if ledger.round is None or ledger.round.phase is not Phase.OPEN:
        return ledger
    return replace(ledger, round=replace(ledger.round, phase=Phase.FAILED))


def vote(ledger: Ledger) -> tuple[Ledger, bool | None]:
    """The vote on the round; None if there is none to give now."""
    current = ledger.round
    if current is None or current.phase is Phase.VOTED or current.writing:
        return ledger, None
    if current.phase is Phase.OPEN and len(current.whole) < ledger.ranks:
        return ledger, None
    return replace(ledger, round=replace(current, phase=Phase.VOTED)), current.phase is Phase.OPEN


def decided(ledger: Ledger, *, committed: bool) -> Ledger:
    """The crew has decided the iteration of the vote."""
    assert ledger.round is not None
    return replace(ledger, round=None, committed=ledger.round.savepoint if committed else ledger.committed)


def abort(ledger: Ledger, tick: int) -> Ledger:
    """Some machine will never vote for the savepoint at this tick."""
    ledger = replace(ledger, aborted=max(ledger.aborted, tick))
    return fail(ledger) if ledger.round is not None and ledger.round.savepoint.tick <= ledger.aborted else ledger


def outvoted(ledger: Ledger) -> Ledger:
    """Another machine has voted no. It may have meant an earlier round, so this one stays unless it is aborted."""
    assert ledger.round is not None
    return abort(replace(ledger, round=replace(ledger.round, phase=Phase.OPEN)), ledger.aborted)


def ranks_ended(ledger: Ledger) -> Ledger:
    """No process of this start is left. A round that all had written can still be committed."""
    current = ledger.round
    if current is None or len(current.whole) == ledger.ranks:
        return ledger
    return fail(replace(ledger, round=replace(current, writing=frozenset())))


def pin(ledger: Ledger, slot: int | None) -> Ledger:
    """Keep a slot from being written. None: the checkpoint is written, or given up."""
    return replace(ledger, pinned=slot)
