"""The obligations of the proof, written as scripts that any solver for SMT-LIB reads."""

from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from typing import NamedTuple

import z3

from coxless_model.proof.effects import Setting
from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.logic import (
    AT,
    EPOCH,
    FLAG,
    MEMBER,
    MODE,
    NUMBER,
    RANK,
    TRUTH,
    And,
    Formula,
    Implies,
    Not,
    Value,
    equal,
    term,
)
from coxless_model.proof.obligation import Obligation
from coxless_model.proof.promises import OF_A_STATE, OF_A_STEP
from coxless_model.proof.state import FIELDS, FIXED, PROCESS, RECORD, Function, State, any_state
from coxless_model.proof.steps import EVENTS, STEPS, Choice, Way, ways

ACTOR = z3.Const("actor", MEMBER)
"""The process that takes the step."""
CHOICE = Choice(z3.Const("chosen_member", MEMBER), z3.Const("chosen_number", NUMBER), z3.Const("chosen_epoch", EPOCH))


class Question(NamedTuple):
    """An obligation before it is written down, which takes longer than all that comes before it."""

    action: str
    conjunct: str
    given: str
    """What is known, as a script."""
    goal: Callable[[], Formula]
    mostly_enough: str = ""
    """A part of what is given."""

    def written(self) -> Obligation:
        asked = f"{_assertions([Not(self.goal())])}(check-sat)\n"
        return Obligation(
            self.action, self.conjunct, self.given + asked, self.mostly_enough and self.mostly_enough + asked
        )


def obligations(mutant: str | None = None) -> tuple[Obligation, ...]:
    """All that is to be shown: of the protocol, or of a mutant that lacks one guard.

    Raises:
        ValueError: The proof says nothing about what this guard is for.
    """
    return tuple(question.written() for question in questions(mutant))


def questions(mutant: str | None = None) -> Iterator[Question]:
    """Each conjunct of the invariant holds at first, and after every way in which a step can go. The promises follow.

    There is no question about a conjunct that reads nothing that the step changes: it says the same before and after.
    """
    before, setting = any_state(), Setting(() if mutant is None else (mutant,))
    taken = [(step, way) for step in (*STEPS, *EVENTS) for way in ways(setting, before, ACTOR, CHOICE, step)]
    if mutant is not None and mutant not in setting.asked:
        known = ", ".join(sorted(setting.asked))
        raise ValueError(f"the proof says nothing about what the guard {mutant!r} is for. It knows these: {known}")
    first = initial(before)
    for name, conjunct in CONJUNCTS.items():
        yield Question("init", name, known_of_names(), partial(conjunct.holds, first))
    for name, promise in OF_A_STATE.items():
        yield Question("property", name, known_before(), partial(promise, before))
    for step, way in taken:
        guard = _assertions([way.guard])
        for name, goal in _goals(before, way):
            action = f"{step}: {way.name}" if way.name else step
            yield Question(action, name, known_before() + guard, goal, _known_about(name) + guard)


def _goals(before: State, way: Way) -> Iterator[tuple[str, Callable[[], Formula]]]:
    if way.after is None:
        yield "never", lambda: False
        return
    changed = {name for name, function in way.after.functions.items() if function is not before.functions[name]}
    for name, conjunct in CONJUNCTS.items():
        if read_by(name) & changed:
            yield name, partial(conjunct.holds, way.after)
    for name, promise in OF_A_STEP.items():
        if name == "S5 monotonic" or "register_k" in changed:
            yield name, partial(promise, before, way.after)


@cache
def read_by(name: str) -> frozenset[str]:
    """The fields of the state that the conjunct reads."""
    seen: set[str] = set()
    s = any_state()

    def noted(field: str, function: Function) -> Function:
        def noting(*place: Value) -> Value:
            seen.add(field)
            return function(*place)

        return noting

    CONJUNCTS[name].holds(s.but(**{field: noted(field, function) for field, function in s.functions.items()}))
    return frozenset(seen)


@cache
def known_of_names() -> str:
    """The beginning of every script: the fields of a state, and what is true of names and lists."""
    return _heading() + _assertions(names_and_lists(any_state()))


@cache
def known_before() -> str:
    """The beginning of a script about a step: the invariant holds before it."""
    return known_of_names() + "".join(map(_holds, CONJUNCTS))


def _known_about(name: str) -> str:
    """Most conjuncts hold after most steps just because they held before."""
    return known_of_names() + "".join(_holds(each) for each in CONJUNCTS if each in (name, "register", "record"))


@cache
def _holds(name: str) -> str:
    return _assertions([CONJUNCTS[name].holds(any_state())])


def names_and_lists(s: State) -> Iterator[Formula]:
    """What is true of names and lists, whatever happens."""
    yield s.every(lambda m, n: Implies(And(equal(s.rank(m), s.rank(n)), equal(s.number(m), s.number(n))), equal(m, n)))
    yield s.every(lambda m: Not(s.listed(s.genesis(), m)))
    yield equal(s.since(s.genesis()), 0)


def initial(s: State) -> State:
    """No process has started, and the register has the first record."""
    functions: dict[str, Function] = {name: (lambda *x: False) for name in FIELDS if FIELDS[name][-1] == TRUTH}
    functions |= {name: _always(s.at_first(name), FIELDS[name][-1]) for name in PROCESS}
    functions |= {f"register_{name}": _always(s.at_first(name), RECORD[name][0]) for name in RECORD}
    functions |= {
        f"decided_{name}": _always(s.at_first(name), RECORD[name][0]) for name in ("epoch", "committed", "winner")
    }
    functions |= {name: _always(0, NUMBER) for name in ("counter", "highest", "shown_k", "shown_counter")}
    functions |= {"register_attention": _always(True, TRUTH)}
    return s.but(**functions)


def _always(value: Formula, sort: z3.SortRef) -> Function:
    constant = term(value, sort)
    return lambda *x: constant


# --- The text ---------------------------------------------------------------------------------------------------------


def _heading() -> str:
    lines = ["(set-logic ALL)"]
    lines += [f"(declare-sort {sort} 0)" for sort in (MEMBER, RANK, EPOCH)]
    for sort in (AT, FLAG, MODE):
        values = " ".join(f"({sort.constructor(i).name()})" for i in range(sort.num_constructors()))
        lines.append(f"(declare-datatypes (({sort} 0)) (({values})))")
    for name, sorts in (FIELDS | FIXED).items():
        lines.append(f"(declare-fun {name} ({' '.join(map(str, sorts[:-1]))}) {sorts[-1]})")
    lines += [f"(declare-const {constant} {constant.sort()})" for constant in (ACTOR, *CHOICE)]
    return "\n".join(lines) + "\n"


def _assertions(formulas: Iterable[Formula]) -> str:
    return "".join(f"(assert {term(formula, TRUTH).sexpr()})\n" for formula in formulas)
