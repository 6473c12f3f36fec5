"""A counterexample to induction: a state, and a step after which something no longer holds.

The solver's example becomes a state of the proof. The step is then taken in it by the same functions that have made the
question to the solver, now with Python's own values.
"""

from typing import NamedTuple

from coxless_model.proof.concrete import Concrete, Universe
from coxless_model.proof.effects import Setting
from coxless_model.proof.logic import TEXTS
from coxless_model.proof.obligation import Obligation
from coxless_model.proof.scripts import ACTOR, CHOICE
from coxless_model.proof.solving.examples import Example, Value, example
from coxless_model.proof.state import FIELDS, FIXED, Function, State
from coxless_model.proof.steps import EVENTS, STEPS, Choice, Way, ways
from coxless_model.spec.values import Member


class Counterexample(NamedTuple):
    actor: Value
    """The member that takes the step; None if there is no step."""
    before: Concrete
    after: Concrete | None
    """None if there is no step, or if the step must never be possible."""


def counterexample(obligation: Obligation, mutant: str | None, seconds: float) -> Counterexample | None:
    """A small counterexample to an obligation that a solver has refuted.

    None if none is found in time, or if the obligation is about the initial state, which everybody knows.
    """
    if obligation.action == "init":
        return None
    found = example(obligation.smt2, seconds)
    if found is None:
        return None
    names = _names(found)
    state = _state(found, names)
    if obligation.action == "property":
        return Counterexample(None, state, None)
    chosen = (found.tables.get(str(each), {}).get(()) for each in (ACTOR, *CHOICE))
    actor, *choice = (names.get(each, each) for each in chosen)
    if obligation.action.partition(": ")[0] not in STEPS | EVENTS:  # a path of the model that the proof lacks
        return Counterexample(actor, state, None)
    way = _way(obligation.action, mutant, state, actor, Choice(*choice))
    return Counterexample(actor, state, None if way.after is None else _concrete(way.after, state))


def _way(action: str, mutant: str | None, state: Concrete, actor: Value, choice: Choice) -> Way:
    step, _, name = action.partition(": ")
    setting = Setting(() if mutant is None else (mutant,))
    return next(way for way in ways(setting, state, actor, choice, step) if way.name == name)


def _concrete(state: State, like: Concrete) -> Concrete:
    return Concrete(state.functions, like.universe)


def _state(found: Example, names: dict[Value, Value]) -> Concrete:
    """The example as a state. What its script does not mention is the same everywhere."""
    numbers = [each for each in found.elements.get("Int", ()) if isinstance(each, int)] or [0]
    members = tuple(sorted(each for each in names.values() if isinstance(each, Member)))
    universe = Universe(members, range(min(numbers), max(numbers) + 1), ())
    return Concrete({name: _function(found, name, names) for name in FIELDS | FIXED}, universe)


def _function(found: Example, name: str, names: dict[Value, Value]) -> Function:
    table = found.tables.get(name, {})
    named = {tuple(names.get(each, each) for each in place): names.get(value, value) for place, value in table.items()}
    anything = {"Bool": False, "Int": 0}.get(str((FIELDS | FIXED)[name][-1]), "")
    return lambda *place: named.get(place, anything)


def _names(found: Example) -> dict[Value, Value]:
    """What the model calls the elements of the example: members by rank and number, and flags by their letter."""
    ranks = found.elements.get("Rank", ())
    rank, number = found.tables.get("rank", {}), found.tables.get("number", {})
    members = {
        element: Member(ranks.index(rank[element,]) if rank else place, number.get((element,), 1), 0)
        for place, element in enumerate(found.elements["Member"])
    }
    return TEXTS | {each: place for place, each in enumerate(ranks)} | members
