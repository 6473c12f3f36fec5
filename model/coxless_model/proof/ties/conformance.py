"""The proof held against the model, so that it is about the functions that run.

`broken_conjuncts` evaluates the invariant in a state that the search has reached, and `broken_promises` what it is to
imply. `admitted` finds the steps of the proof that a transition of the model consists of. All read the same text as the
solvers.
"""

from collections.abc import Iterator
from typing import NamedTuple

from coxless_model.checker.system import Action
from coxless_model.proof.concrete import (
    NO_EPOCH,
    Look,
    Seen,
    Table,
    actor,
    concrete,
    process_of,
    shown,
    tables,
    universe,
)
from coxless_model.proof.effects import Setting, catch_up
from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.promises import OF_A_STATE, OF_A_STEP
from coxless_model.proof.state import FIELDS, SHOWN, Function, State
from coxless_model.proof.steps import EVENTS, STEPS, Choice, ways
from coxless_model.spec.environment import Hardened
from coxless_model.spec.store import Key
from coxless_model.spec.values import Member


def broken_conjuncts(system: Hardened, seen: Seen) -> tuple[str, ...]:
    """The names of the conjuncts of the invariant that do not hold in the state."""
    found = tables(system, seen)
    s = concrete(system, found, universe(system, found))
    return tuple(name for name, conjunct in CONJUNCTS.items() if not conjunct.holds(s))


def broken_promises(system: Hardened, before: Seen, after: Seen) -> tuple[str, ...]:
    """The names of the promises that the transition breaks, in the words of the proof."""
    old, new = tables(system, before), tables(system, after)
    around = universe(system, old, new)
    s, later = concrete(system, old, around), concrete(system, new, around)
    of_the_state = (name for name, promise in OF_A_STATE.items() if not promise(later))
    return (*of_the_state, *(name for name, promise in OF_A_STEP.items() if not promise(s, later)))


MOST_STEPS = 5
"""Of how many steps of the proof one transition of the model may consist."""
FREE = ("due", *SHOWN)
"""Fields that need not be the same after a transition. What a process has yet to delete it may forget, and the store
may show it news at any time.
"""


class Taken(NamedTuple):
    """A step of the proof, and the state in which it is taken."""

    name: str
    before: State
    actor: Member
    choice: Choice


def admitted(system: Hardened, before: Seen, action: Action, after: Seen) -> tuple[Taken, ...] | None:
    """The steps of the proof that lead from one state to the other; None if there are none."""
    old, wanted = tables(system, before), tables(system, after)
    differing = {name for name in FIELDS if old[name] != wanted[name]}.difference(FREE)
    p = actor(before.state, action)
    if action.name == "take_incarnation":
        p = Member(action.rank, wanted["counter"].get((action.rank,), 0), 0)
    if p is None or action.name == "fall_behind":
        return None if differing else ()
    around = universe(system, old, wanted)
    first, target = concrete(system, old, around), concrete(system, wanted, around)

    def reached(s: State) -> bool:
        for name in FIELDS:
            if s.functions[name] is first.functions[name]:
                if name in differing:
                    return False
            elif name not in FREE and any(
                s.functions[name](*x) != target.functions[name](*x) for x in around.places(name)
            ):
                return False
        return all(s.due(*place) for place in wanted["due"])

    process = process_of(before.state, action)
    looks = before.shown(process) if process is not None and process.me is not None else (before.now,)
    choice = _choice(action, p, wanted)
    waiting: list[tuple[State, tuple[Taken, ...]]] = [
        (concrete(system, _showing(old, p, look), around).but(**_same(first)), ()) for look in looks
    ]
    while waiting:
        s, taken = waiting.pop(0)
        if reached(s):
            return taken
        if len(taken) < MOST_STEPS:
            waiting += [
                (catch_up(later, p), (*taken, Taken(name, s, p, choice)))
                for name, later in possible(s, p, choice, _events(action))
            ]
    return None


def _showing(found: dict[str, Table], p: Member, look: Look) -> dict[str, Table]:
    """The tables of a state in which the store shows this to the process."""
    others = {name: {place: value for place, value in found[name].items() if place[0] != p} for name in SHOWN}
    return found | {name: others[name] | table for name, table in shown(p, look).items()}


def _same(first: State) -> dict[str, Function]:
    """The functions of the first state, except for what the store shows."""
    return {name: function for name, function in first.functions.items() if name not in SHOWN}


def possible(s: State, p: Member, choice: Choice, events: tuple[str, ...]) -> Iterator[tuple[str, State]]:
    """The steps that the proof allows here, each with the state after it."""
    for name in (*events, *([s.at(p)] if s.at(p) in STEPS else [])):
        for way in ways(Setting(), s, p, choice, name):
            if way.guard and way.after is not None:
                yield f"{name}: {way.name}" if way.name else name, way.after


BROKE = ("connection lost", "reply lost", "not applied", "not delivered")


def _events(action: Action) -> tuple[str, ...]:
    """What may have happened to the process in this transition, besides its own step."""
    if action.name in EVENTS:
        return (action.name, "end") if action.name == "take_incarnation" else (action.name,)
    if action.name in ("crash", "leave", "restart_hung"):
        return ("end",)
    return ("end", "lose_connection") if any(word in action.note for word in BROKE) else ("end",)


def _choice(action: Action, p: Member, wanted: dict[str, Table]) -> Choice:
    """What the environment chose."""
    key: Key = action.op[1] if action.op is not None else ()
    return Choice(
        member=key[1] if key[:1] == ("heartbeat",) else p,
        number=key[1] if action.name == "clean_up" and key[0] != "members" else wanted["floor"].get((p,), 0),
        epoch=wanted["next_epoch"].get((p,), NO_EPOCH),
    )
