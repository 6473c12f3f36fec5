"""Symbolic values, on which the step functions of the model run unchanged.

Where a function branches on such a value, it takes one side, and is run again for the other. `paths` gives each result
with the condition under which it comes about.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any, NamedTuple, TypeVar

import z3

from coxless_model.proof.logic import FLAG, And, Formula, Not, Value, equal, is_value_of, symbolic
from coxless_model.proof.state import State
from coxless_model.spec import hardened, recovery, values

T = TypeVar("T")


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
        self._decided[condition.get_id()] = holds
        self.conditions.append(condition if holds else Not(condition))

    def _choose(self, possible: Callable[[bool], bool]) -> bool:
        if len(self._taken) < len(self._planned):
            side = self._planned[len(self._taken)]
        elif (side := possible(True)) and possible(False):
            self.others.append([*self._taken, False])
        self._taken.append(side)
        return side

    def _possible(self, condition: Formula) -> bool:
        whole = And(*self.conditions, condition)
        if self._solver.check(whole) == z3.unsat:
            self.impossible.append(whole)
            return False
        return True


def paths(state: State, run: Callable[[Path], T], hint: Formula) -> Iterator[tuple[Formula, T | None]]:
    """Every way through the function: its condition, and its result.

    A branch that contradicts the hint is not run, and has None for a result. The caller has to prove it impossible, so
    nothing rests on the hint.
    """
    solver = z3.SimpleSolver()
    solver.add(hint)
    waiting: list[list[bool]] = [[]]
    while waiting:
        path = Path(state, waiting.pop(), solver)
        result = run(path)
        yield And(*path.conditions), result
        yield from ((condition, None) for condition in path.impossible)
        waiting += path.others


def plain(value: Any) -> Value:
    """The term of a symbol. Any other value stands for itself."""
    return value.term if isinstance(value, Symbol) else value


def _order(compare: Callable[[Any, Any], Any]) -> Callable[[Symbol, Any], bool]:
    def compared(self: Symbol, other: Any) -> bool:
        # The model stops looking at `setting.iterations`, which is infinite here.
        return self.path.branch(compare(0 if other is math.inf else self.term, plain(other)))

    return compared


class Symbol:
    """A number, a truth value, a flag, a mode, a member or an epoch."""

    def __init__(self, path: Path, term: Value) -> None:
        self.path, self.term = path, term

    def __bool__(self) -> bool:
        return self != "" if self.term.sort().eq(FLAG) else self.path.branch(self.term)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str) and not is_value_of(other, self.term.sort()):
            return False
        return self.path.branch(equal(self.term, plain(other)))

    def __hash__(self) -> int:
        return int(self.term.hash())  # the steps use a dictionary only to queue no key twice, which would do no harm

    __lt__, __gt__, __ge__ = map(_order, (operator.lt, operator.gt, operator.ge))

    def __add__(self, other: Any) -> Symbol:
        return Symbol(self.path, self.term + plain(other))

    def __sub__(self, other: Any) -> Symbol:
        return Symbol(self.path, self.term - plain(other))

    @property
    def number(self) -> Symbol:
        """Of a member."""
        return Symbol(self.path, self.path.state.number(self.term))

    @property
    def members(self) -> List:
        """Of an epoch."""
        return List(self)


class Record(values.Record):
    """A record of symbols. Two are compared in one branch, and not in one for each field."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, values.Record):
            return False
        epoch: Any = self.epoch
        return bool(epoch.path.branch(And(*map(equal, map(plain, self), map(plain, other)))))

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return 0


# --- The second implementation of lists -------------------------------------------------------------------------------


class List:
    """The members of an epoch, however many they are. A loop over them raises TypeError."""

    def __init__(self, epoch: Symbol) -> None:
        self.epoch = epoch


class Length(NamedTuple):
    """How many members a list has."""

    of: List


def _listed_as(members: List, member: Symbol) -> Symbol | None:
    path = member.path
    return member if path.branch(path.state.listed(members.epoch.term, member.term)) else None


def _newest_of_my_rank(p: Any, others: List | tuple[()]) -> Symbol | None:
    if not isinstance(others, List):
        return None
    path, epoch, me = p.me.path, others.epoch.term, p.me.term
    s = path.state
    there = path.branch(s.some(lambda m: And(s.listed(epoch, m), s.newer(m, me))))
    return Symbol(path, z3.Const("rival", me.sort())) if there else None


LISTS = {"names": lambda them: them, "len": Length, "listed_as": _listed_as, "newest_of_my_rank": _newest_of_my_rank}


def step_functions() -> dict[str, Any]:
    """The functions of `hardened.py` and `recovery.py` by their names: the same code, which finds `LISTS` here."""
    found = vars(hardened) | vars(recovery) | LISTS
    for name, function in found.items():
        if isinstance(function, FunctionType) and function.__module__ in (hardened.__name__, recovery.__name__):
            found[name] = FunctionType(function.__code__, found, name, function.__defaults__)
    return found
