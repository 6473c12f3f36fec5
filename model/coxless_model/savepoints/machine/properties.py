"""The properties of savepoints, and the situations that a search has to reach."""

from collections.abc import Callable, Iterator

from coxless_model.checker.system import Action, Goal, Invariant, Situation, State
from coxless_model.savepoints.machine.ledger import WAIT, WRITE, Savepoint
from coxless_model.savepoints.machine.state import COPYING, RUNNING, Budgets, Copy


def _readers(state: State) -> Iterator[tuple[str, Savepoint]]:
    yield from ((f"rank {rank}", own.reads) for rank, own in enumerate(state.ranks) if own.reads)
    if state.shared.checkpoint:
        yield "the checkpoint writer", state.shared.checkpoint


def _writer(state: State, slot: int) -> int | None:
    """A rank that was told to write this slot, and has not reported the end."""
    return next((rank for rank, own in enumerate(state.ranks) if own.writes and own.writes.slot == slot), None)


def _noted(state: State, name: str) -> str | None:
    wrong = state.shared.wrong
    return str(wrong[1]) if wrong and wrong[0] == name else None


def _resumes_last_commit(state: State) -> str | None:
    """All ranks of a start resume the last committed savepoint, which is whole and of one boundary in every slot.

    The checkpoint writer finds it so too.
    """
    for reader, savepoint in _readers(state):
        for rank, own in enumerate(state.ranks):
            if (found := (*own.slots, None)[savepoint.slot]) != Copy(savepoint.number, savepoint.tick):
                return f"{reader} reads {savepoint}, and the slot of rank {rank} holds {found or 'nothing'}"
    return _noted(state, "P1")


def _reads_no_slot_in_writing(state: State) -> str | None:
    """A slot in writing is never read, by a resuming rank or by the checkpoint writer."""
    for reader, savepoint in _readers(state):
        if (rank := _writer(state, savepoint.slot)) is not None:
            return f"{reader} reads slot {savepoint.slot}, which rank {rank} writes"
    return None


def _keeps_last_commit(state: State) -> str | None:
    """The last committed savepoint is never overwritten."""
    last = state.shared.last_commit
    if last and (rank := _writer(state, last.slot)) is not None:
        return f"rank {rank} writes the slot of {last}"
    return None


def _saves_newer_state(state: State) -> str | None:
    """A round is taken at a later boundary than the committed savepoint."""
    last, now = state.shared.ledger.committed, state.shared.ledger.round
    return f"{now.savepoint} follows {last}" if last and now and now.savepoint.tick <= last.tick else None


def _wastes_no_round(state: State) -> str | None:
    """A round that every rank has written gets a yes, unless the launcher gives it up."""
    return _noted(state, "P5")


def _takes_the_final_one(state: State) -> str | None:
    """However long a checkpoint takes, no rank gives up the savepoint at its last boundary for it."""
    return _noted(state, "P6")


INVARIANTS = (
    Invariant("P1", _resumes_last_commit),
    Invariant("P2", _reads_no_slot_in_writing),
    Invariant("P3", _keeps_last_commit),
    Invariant("P4", _saves_newer_state),
    Invariant("P5", _wastes_no_round),
    Invariant("P6", _takes_the_final_one),
)


def goal(ticks: int) -> Goal:
    def ended(state: State) -> bool:
        """Every rank of one start ends its loop, and every round is decided."""
        ranks_done = all(own.at == RUNNING and own.tick > ticks for own in state.ranks)
        return ranks_done and state.shared.ledger.round is None

    return Goal("L1", ended, lambda state: False)


def situations(ranks: int, ticks: int, budgets: Budgets) -> tuple[Situation, ...]:
    """Those that the bounds allow."""

    def at(name: str, holds: Callable[[State, Action], object]) -> Callable[[State, Action, State], bool]:
        return lambda before, action, _: action.name == name and bool(holds(before, action))

    def undecided(state: State, _: Action) -> bool:
        return True in (state.shared.vote, state.shared.decision)

    def waits_for_pin(state: State, action: Action) -> bool:
        return action.result == WAIT and state.shared.ledger.round is None

    def overtakes(state: State, action: Action) -> bool:
        return action.result == WRITE and any(own.reads for own in state.ranks)

    def reuses(state: State, action: Action) -> bool:
        own = state.ranks[action.rank]
        return all(own.slots) and state.shared.last_commit is not None

    crashes, fails = budgets.crashes, budgets.crashes or budgets.failed_votes
    possible = (
        ("a commit", True, at("decide", lambda _, action: action.result)),
        ("a failed round", fails or ranks > 1, at("vote", lambda _, action: action.result is False)),
        ("a yes that is not committed", budgets.store_losses, at("lose_vote", lambda *_: True)),
        ("a slot is reused", ticks > 2, at("void", reuses)),
        ("a wait for the pinned slot", ticks > 2, at("ask", waits_for_pin)),
        (
            "a third slot",
            ticks > 2 and budgets.stalls,
            at("seal", lambda state, action: state.ranks[action.rank].slots[2:]),
        ),
        ("a crash during a write", crashes, at("crash", lambda state, action: state.ranks[action.rank].at == COPYING)),
        ("a crash between vote and decision", crashes, at("crash", undecided)),
        ("a crash during a resume", crashes > 1, at("crash", lambda state, action: state.ranks[action.rank].reads)),
        ("a write while another rank resumes", crashes and ranks > 1 and ticks > 1, at("ask", overtakes)),
    )
    return tuple(Situation(name, holds) for name, allowed, holds in possible if allowed)
