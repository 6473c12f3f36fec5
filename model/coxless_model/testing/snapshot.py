"""Defines `Snapshot`, the view of a model state that a user's properties get, and wraps those as invariants."""

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from coxless_model.checker.search import DEADLOCK
from coxless_model.checker.system import Invariant, State, System, Views
from coxless_model.moves.moving import Moving
from coxless_model.runs import claims
from coxless_model.spec import naive
from coxless_model.spec.environment import Budgets, Hardened
from coxless_model.spec.process import Process
from coxless_model.spec.store import REGISTER
from coxless_model.spec.values import genesis


@dataclass(frozen=True)
class Snapshot:
    """A read-only view of the modelled job between two store operations. Your properties get it as their argument.

    Four fields describe the latest agreed iteration: its number (`iteration`), its `participants`, those of them that
    have the weights (`holders`), and whether the previous update was `committed`. Before the first agreement they are
    0, empty and False. If the store has lost its data, they show the latest agreement that a running process knows.

    In the naive protocol, `iteration` is the shared counter, and `participants` are the ranks that the last rank to
    increment it had seen at the barrier. There, `holders` is always empty and `committed` is always False.
    """

    iteration: int
    """The iteration that was decided."""
    participants: tuple[int, ...]
    """The ranks that were listed for it, in ascending order. Some may have crashed since."""
    holders: tuple[int, ...]
    """The participants that began it with the model state. None does in iteration 1."""
    committed: bool
    """Whether the update of the iteration before it counts."""
    alive: tuple[int, ...]
    """The ranks that have a running process."""
    taking_part: Mapping[int, int]
    """The iteration in which each rank believes it takes part. A rank that is down or waits to join has no entry."""
    faults: Mapping[str, int]
    """How often each kind of fault has happened so far, by the names that `Model` takes, such as `"crashes"`."""


Property = Callable[[Snapshot], bool | str | None]
"""A function that is violated if it fails an `assert`, returns False, or returns a text that says what is wrong."""


def snapshot(system: Hardened | naive.Naive, state: State) -> Snapshot:
    faults = {name: most - getattr(state.shared.budgets, name) for name, most in system.budgets._asdict().items()}
    if isinstance(system, Moving):
        faults["moves"] = faults.pop("store_losses")
    if isinstance(system, naive.Naive):
        alive = {rank: p for rank, p in enumerate(state.ranks) if p != naive.DOWN}
        taking_part = {rank: p.iteration for rank, p in alive.items() if p.at not in naive.RESTARTING}
        counter = state.shared.store.get(naive.COUNTER, 0)
        return Snapshot(counter, state.shared.ghost.counted, (), False, tuple(alive), taking_part, faults)
    running = [(rank, p) for rank, local in enumerate(state.ranks) for p in _running(local)]
    known = (state.shared.store.get(REGISTER), *(p.record for _, p in running))
    record = max(filter(None, known), key=lambda each: each.iteration, default=genesis(0))
    epoch = record.epoch
    return Snapshot(
        iteration=record.iteration,
        participants=tuple(member.rank for member, _ in epoch.members),
        holders=tuple(member.rank for member, holds in epoch.members if holds or epoch.since < record.iteration),
        committed=record.committed,
        alive=tuple(dict.fromkeys(rank for rank, _ in running)),
        taking_part=dict(sorted((rank, p.k) for rank, p in running if p.member)),
        faults=faults,
    )


def invariant(system: Hardened | naive.Naive, function: Property) -> Invariant:
    """Turn a user's predicate on the protocol's state into an invariant that the model checker tests in every state.

    Raises TypeError if `function` is not callable, and ValueError if it has the name of a built-in property.
    """
    views = _VIEWS if isinstance(system, Hardened) else None
    return invariant_of(system, function, partial(snapshot, system), _described)._replace(views=views)


def invariant_of(
    system: System, function: Callable[[Any], object], view: Callable[[State], Any], described: Callable[[Any], str]
) -> Invariant:
    """Turn a user's predicate, `function`, into an invariant that the model checker tests in every state of `system`.

    `view` turns a state into the predicate's argument. `described` turns that argument into a failure message.
    """
    if not callable(function):
        raise TypeError(f"a property is a function of the job's state, not {function!r:.60}")
    name = _name(function)
    if name == DEADLOCK or not claims.is_own(system, name):
        raise ValueError(f"the name {name} is kept for the protocol's guarantees: rename your property")

    def check(state: State) -> str | None:
        seen = view(state)
        try:
            verdict = function(seen)
        except AssertionError as error:
            # pytest appends lines that explain the assertion.
            return str(error).partition("\n")[0] or described(seen)
        except Exception as error:
            error.add_note(f"The property {name} raised this for {seen}")
            raise
        if verdict is None or verdict is True:
            return None
        if verdict is False:
            return described(seen)
        if isinstance(verdict, str) and verdict:
            return verdict
        raise TypeError(f"the property {name} returned {verdict!r:.60}: return True, False or None, or use assert")

    check.__doc__ = function.__doc__ if hasattr(function, "__name__") else None
    return Invariant(name, check)


def _name(function: Any) -> str:
    if isinstance(function, partial):
        return _name(function.func)
    name = getattr(function, "__name__", type(function).__name__)
    return f"lambda_in_line_{function.__code__.co_firstlineno}" if name == "<lambda>" else name


def _described(seen: Snapshot) -> str:
    return f"it fails in iteration {seen.iteration}, with the participants {list(seen.participants)}"


def _running(local: Any) -> list[Process]:
    return [p for p in local.processes if p.at not in ("stopped", "left")]


def _shared_view(shared: Any) -> Hashable:
    return shared.store.get(REGISTER), *(getattr(shared.budgets, name) for name in Budgets._fields)


def _local_view(local: Any) -> Hashable:
    return tuple((p.record, p.member) for p in _running(local))


_VIEWS = Views(_shared_view, _local_view)
"""The parts of a state that `snapshot` reads, so that a search checks a property once for each distinct snapshot."""
