"""Symbolic values, on which the step functions of the model run.

Where a function branches on such a value, it takes one side, and is run again for the other. `paths` gives each result
with the condition under which it comes about. What a symbol cannot answer for all sizes, it refuses.
"""

import operator
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import z3

from coxless_model.proof.logic import (
    FLAG,
    MEMBER,
    NUMBER,
    TRUTH,
    And,
    Formula,
    Not,
    Value,
    equal,
    is_value_of,
    symbolic,
)
from coxless_model.proof.state import State
from coxless_model.spec import values

EFFORT = 50_000
"""The most that z3 may do to rule out a branch, in its own unit. Where it gives up, the branch is run."""


class Refused(Exception):
    """The model does something that has no meaning on symbols, so nothing is proved of it."""


class Outside(Exception):
    """The model does something for which the proof has no words. The solvers have to show that it never does."""


class Path:
    """The branches that one run takes."""

    def __init__(self, state: State, planned: list[bool], solver: Any) -> None:
        """planned: the first branches, as an earlier run has found them possible."""
        self.state = state
        self.conditions: list[Formula] = []
        self.others: list[list[bool]] = []
        """The beginnings of the paths that branch off from this one."""
        self.impossible: list[Formula] = []
        """The conditions of the branches that need no run."""
        self.used: list[str] = []
        """What a run may use only so often, as often as it has."""
        self._planned, self._solver = planned, solver
        self._taken: list[bool] = []
        self._decided: dict[int, bool] = {}

    def either(self) -> bool:
        """A choice of the environment: both answers are always possible."""
        return self._choose(lambda side: True)

    def branch(self, condition: Formula) -> bool:
        """Whether the condition holds on this path."""
        if not symbolic(condition):
            return bool(condition)
        if condition.get_id() not in self._decided:
            self.assume(condition, self._choose(lambda side: self._possible(condition if side else Not(condition))))
        return self._decided[condition.get_id()]

    def assume(self, condition: Formula, holds: bool = True) -> None:
        if symbolic(condition):
            self._decided[condition.get_id()] = holds
        self.conditions.append(condition if holds else Not(condition))

    def use(self, what: str, most: int) -> int:
        """How often the run has done this before. It is something that has one result for the whole run."""
        if self._solver is None:
            raise Refused(f"it takes {what} for each member of a list")
        if (before := self.used.count(what)) == most:
            raise Refused(f"it takes {what} more than {'once' if most == 1 else f'{most} times'}")
        self.used.append(what)
        return before

    def cases[T](self, body: Callable[[], T]) -> list[tuple[Formula, T]]:
        """Every way through the body of a loop, with its condition. The path itself takes none of its branches."""
        outside = dict(vars(self))
        found: list[tuple[Formula, T]] = []
        waiting: list[list[bool]] = [[]]
        try:
            while waiting:
                self.conditions, self.others, self._taken, self._solver = [], [], [], None
                self._planned, self._decided = waiting.pop(), dict(outside["_decided"])
                result = body()
                found.append((And(*self.conditions), result))
                waiting += self.others
        finally:
            vars(self).update(outside)
        return found

    def _choose(self, possible: Callable[[bool], bool]) -> bool:
        if len(self._taken) < len(self._planned):
            side = self._planned[len(self._taken)]
        elif (side := possible(True)) and possible(False):
            self.others.append([*self._taken, False])
        self._taken.append(side)
        return side

    def _possible(self, condition: Formula) -> bool:
        whole = And(*self.conditions, condition)
        if self._solver is not None and self._solver.check(whole) == z3.unsat:
            self.impossible.append(whole)
            return False
        return True


def paths[T](state: State, run: Callable[[Path], T], hint: Formula) -> Iterator[tuple[Formula, T | None]]:
    """Every way through the function: its condition, and its result.

    A branch that contradicts the hint is not run, and has None for a result. The caller has to prove it impossible, so
    nothing rests on the hint.
    """
    solver = z3.SimpleSolver()
    solver.set("rlimit", EFFORT)
    solver.set("mbqi", False)  # it only helps to find that a branch is possible
    solver.add(hint)
    waiting: list[list[bool]] = [[]]
    while waiting:
        path = Path(state, waiting.pop(), solver)
        result = run(path)
        yield And(*path.conditions), result
        yield from ((condition, None) for condition in path.impossible)
        waiting += path.others


def _refusing(doing: str) -> Callable[..., Any]:
    def refuse(self: Opaque, *_: Any, **__: Any) -> NoReturn:
        raise Refused(f"it {doing} {self.what}")

    return refuse


class Opaque:
    """A value that can only be passed on. Python would answer some of these questions by itself, and wrongly."""

    def __init__(self, what: str) -> None:
        self.what = what

    def __getattr__(self, name: str) -> Any:
        raise Refused(f"it asks for `{name}` of {self.what}")

    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = _refusing("compares")
    __add__ = __radd__ = __sub__ = __rsub__ = __or__ = __ror__ = __neg__ = __index__ = _refusing("computes with")
    __bool__ = _refusing("branches on")
    __hash__ = _refusing("hashes")
    __iter__ = _refusing("goes one by one through")
    __contains__ = _refusing("searches")
    __getitem__ = _refusing("takes a slice or an index of")
    __call__ = _refusing("calls")


ENDLESS = Opaque("the last iteration")
"""The model stops looking at `setting.iterations`. The proof never does."""


def plain(value: Any) -> Value:
    """The term of a symbol. Any other value stands for itself."""
    return value.term if isinstance(value, Symbol) else value


def _order(compare: Callable[[Any, Any], Any]) -> Callable[[Symbol, Any], bool]:
    def compared(self: Symbol, other: Any) -> bool:
        if other is ENDLESS:
            return bool(compare(0, 1))
        return self.path.branch(compare(*self.numbers(other, "orders")))

    return compared


class Symbol(Opaque):
    """A number, a truth value, a flag, a mode, a rank, a member or an epoch."""

    def __init__(self, path: Path, term: Value) -> None:
        self.path, self.term = path, term

    @property
    def what(self) -> str:  # type: ignore[override]
        sort = str(self.term.sort())
        return {"Int": "a number", "Bool": "a truth value", "Epoch": "an epoch"}.get(sort, f"a {sort.lower()}")

    def is_a(self, sort: Any) -> bool:
        return bool(self.term.sort().eq(sort))

    def __bool__(self) -> bool:
        if self.is_a(FLAG):
            return self != ""
        return self.path.branch(self.term) if self.is_a(TRUTH) else bool(super().__bool__())

    def __eq__(self, other: object) -> bool:
        return self.path.branch(self.equals(other))

    __hash__ = Opaque.__hash__

    def equals(self, other: Any) -> Formula:
        if isinstance(other, str):
            return is_value_of(other, self.term.sort()) and equal(self.term, other)
        constant = {bool: TRUTH, int: NUMBER}.get(type(other))
        sort = other.term.sort() if isinstance(other, Symbol) else constant
        if sort is None or not self.is_a(sort):
            raise Refused(f"it compares {self.what} with {described(other)}")
        return equal(self.term, plain(other))

    def numbers(self, other: Any, doing: str) -> tuple[Value, Value]:
        if not self.is_a(NUMBER) or not (type(other) is int or (isinstance(other, Symbol) and other.is_a(NUMBER))):
            raise Refused(f"it {doing} {self.what} and {described(other)}")
        return self.term, plain(other)

    __lt__, __le__, __gt__, __ge__ = map(_order, (operator.lt, operator.le, operator.gt, operator.ge))

    def __add__(self, other: Any) -> Symbol:
        return Symbol(self.path, operator.add(*self.numbers(other, "adds")))

    def __sub__(self, other: Any) -> Symbol:
        return Symbol(self.path, operator.sub(*self.numbers(other, "subtracts")))

    def __getitem__(self, place: Any) -> Any:
        """The fields of a member. Its nonce is 0 until the store loses its data."""
        if not self.is_a(MEMBER):
            return super().__getitem__(place)
        s = self.path.state
        return (Symbol(self.path, s.rank(self.term)), Symbol(self.path, s.number(self.term)), 0)[place]

    def __getattr__(self, name: str) -> Any:
        if name in values.Member._fields and self.is_a(MEMBER):
            return self[values.Member._fields.index(name)]
        return super().__getattr__(name)


def described(value: Any) -> str:
    if isinstance(value, Opaque):
        return value.what
    return f"the constant {value}" if isinstance(value, int | float) else f"a {type(value).__name__}"


class Record(values.Record):
    """A record of symbols. Two are compared in one branch, and not in one for each field."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, values.Record):
            return False
        epoch: Any = self.epoch
        return bool(epoch.path.branch(And(*map(equal, map(plain, self), map(plain, other), strict=False))))

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        raise Refused("it hashes a record")
