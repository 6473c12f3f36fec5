"""The state of the protocol in the proof: functions, for any number of processes, ranks, lists and iterations.

A process is named by its member, that is by its rank and its incarnation number. A list of members is named by its
epoch, and never changes. What only speeds the protocol up is left out: lists in the store, `full` keys, heartbeats. In
their place, every answer is possible that a process may get.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import z3

from coxless_model.proof.logic import (
    AT,
    EPOCH,
    FLAG,
    MEMBER,
    MODE,
    NUMBER,
    RANK,
    TRUTH,
    UNBORN,
    And,
    Formula,
    If,
    Value,
    equal,
    symbolic,
    term,
)

Function = Callable[..., Value]


class Record(NamedTuple):
    """A value of the register. The generation is left out: it changes only when the store has lost its data."""

    k: Value
    epoch: Value
    committed: Value
    attention: Value
    winner: Value

    def same(self, other: Record) -> Formula:
        """The same decision; attention may have come up in one of them."""
        return And(*(equal(one, two) for one, two in zip(self[:3], other[:3], strict=True)), equal(self[4], other[4]))


GENESIS, NOBODY = "genesis", "nobody"
"""The epoch and the winner of the first record."""
RECORD: dict[str, tuple[Any, Value]] = {
    "k": (NUMBER, 0), "epoch": (EPOCH, GENESIS), "committed": (TRUTH, False), "attention": (TRUTH, False),
    "winner": (MEMBER, NOBODY),
}  # fmt: skip

PROCESS: dict[str, tuple[Any, Value]] = {
    "at": (AT, UNBORN), "mode": (MODE, ""), "broken": (TRUTH, False), "member": (TRUTH, False), "flag": (FLAG, "j"),
    "holds": (TRUTH, False), "signed": (TRUTH, False), "full": (TRUTH, False), "beating": (TRUTH, False),
    "join_timeout": (TRUTH, False), "knows": (TRUTH, False),
    **RECORD, **{f"next_{name}": field for name, field in RECORD.items()},
    "went": (FLAG, ""), "had": (TRUTH, False), "waited": (TRUTH, False), "floor": (NUMBER, 0),
}  # fmt: skip
"""What each process knows, as in `spec/process.py`: name -> sort, and the value that it has at first.

`knows`: it has read the list of its record. `next_...` is the newer record whose list it reads, or the one that it
proposes. The last four are its ground truth (`spec/ghost.py`): no process sees them.
"""

SETS: dict[str, tuple[Any, ...]] = {"signatures": (MEMBER, FLAG), "unheard": (MEMBER,), "due": (NUMBER,)}
"""What else a process knows: sets. `due` has the barriers whose keys it may delete."""

FIELDS: dict[str, tuple[Any, ...]] = {
    **{name: (MEMBER, sort) for name, (sort, _) in PROCESS.items()},
    **{name: (MEMBER, *sorts, TRUTH) for name, sorts in SETS.items()},
    **{f"register_{name}": (sort,) for name, (sort, _) in RECORD.items()},
    "arrived": (NUMBER, MEMBER, FLAG, TRUTH),
    "counted": (NUMBER, MEMBER, TRUTH),
    "counter": (RANK, NUMBER),
    # The ghost.
    "decided_epoch": (NUMBER, EPOCH), "decided_committed": (NUMBER, TRUTH), "decided_winner": (NUMBER, MEMBER),
    "arrivals": (MEMBER, FLAG, TRUTH),
    "promised": (MEMBER, TRUTH),
    "silent": (MEMBER, MEMBER, TRUTH),
    "highest": (RANK, NUMBER),
}  # fmt: skip
"""Name -> the sorts of the arguments, and that of the value."""

SHOWN: dict[str, tuple[Any, ...]] = {
    "shown_k": (MEMBER, NUMBER), "shown_attention": (MEMBER, TRUTH),
    "shown_arrived": (MEMBER, NUMBER, MEMBER, FLAG, TRUTH), "shown_counted": (MEMBER, NUMBER, MEMBER, TRUTH),
    "shown_counter": (MEMBER, NUMBER),
}  # fmt: skip
"""What the store shows to a process: what it held at some time since its last reply to that process."""
FIELDS |= SHOWN

FIXED: dict[str, tuple[Any, ...]] = {
    "rank": (MEMBER, RANK), "number": (MEMBER, NUMBER),
    "listed": (EPOCH, MEMBER, TRUTH), "listed_holder": (EPOCH, MEMBER, TRUTH), "since": (EPOCH, NUMBER),
    "size": (EPOCH, NUMBER), "seat": (EPOCH, RANK, MEMBER),
    "genesis": (EPOCH,), "nobody": (MEMBER,),
    "ranks": (NUMBER,), "min_ranks": (NUMBER,),
}  # fmt: skip
"""What no step changes: names and lists, and the settings. `seat` is the member that a list has for a rank."""

VARIABLES = {"m": MEMBER, "n": MEMBER, "x": MEMBER, "k": NUMBER, "f": FLAG, "g": FLAG}
"""What the variables of a quantifier range over, by their names."""


class State:
    """A state: a function for each field."""

    def __init__(self, functions: dict[str, Function]) -> None:
        self.functions = functions
        self.__dict__ |= functions

    def __getattr__(self, name: str) -> Function:
        """Only reached by a wrong name, since each function is an attribute."""
        raise AttributeError(f"a state of the proof has no field {name!r}")

    def but(self, **changed: Function) -> State:
        """The state with other functions in the place of some."""
        return self._with({**self.functions, **changed})

    def _with(self, functions: dict[str, Function]) -> State:
        return type(self)(functions)

    def every(self, body: Callable[..., Formula]) -> Formula:
        """The body holds for all values of its variables."""
        raise NotImplementedError

    def some(self, body: Callable[..., Formula]) -> Formula:
        """The body holds for some values of its variables."""
        raise NotImplementedError

    # --- Records, and processes ---

    def record(self, p: Value) -> Record:
        return Record(*(self.functions[name](p) for name in RECORD))

    def next(self, p: Value) -> Record:
        return Record(*(self.functions[f"next_{name}"](p) for name in RECORD))

    def register(self) -> Record:
        return Record(*(self.functions[f"register_{name}"]() for name in RECORD))

    def at_first(self, name: str) -> Value:
        """The value that a field of a process has at first."""
        value = PROCESS[name][1]
        return {GENESIS: self.genesis, NOBODY: self.nobody}[value]() if value in (GENESIS, NOBODY) else value

    def process(self, p: Value, **changed: Value) -> State:
        """The state after the process has changed these fields."""
        return self.but(
            **{name: put(self.functions[name], value, PROCESS[name][0], p) for name, value in changed.items()}
        )

    def set_register(self, record: Record) -> State:
        return self.but(**{f"register_{name}": _constant(value) for name, value in record._asdict().items()})

    def newer(self, m: Value, n: Value) -> Formula:
        """M is a newer incarnation of the same rank."""
        return And(equal(self.rank(m), self.rank(n)), self.number(m) > self.number(n))


def _constant(value: Value) -> Function:
    return lambda: value


def put(function: Function, value: Value, sort: Any, *place: Value) -> Function:
    """The function with another value at one place."""
    return lambda *x: If(And(*map(equal, x, place, strict=False)), value, function(*x), sort)


class Symbolic(State):
    """Any state: the functions are unknown to the solver."""

    depth = 0
    """How many quantifiers are around. It tells the variables of one from those of another."""

    def _variables(self, body: Callable[..., Formula]) -> list[Any]:
        code = body.__code__
        names = code.co_varnames[: code.co_argcount]
        return [z3.Const(f"{name}{Symbolic.depth}", VARIABLES[name]) for name in names]

    def _closed(self, body: Callable[..., Formula], quantifier: Callable[..., Formula]) -> Formula:
        variables = self._variables(body)
        Symbolic.depth += 1
        try:
            return quantifier(variables, term(body(*variables), TRUTH))
        finally:
            Symbolic.depth -= 1

    def every(self, body: Callable[..., Formula]) -> Formula:
        return self._closed(body, z3.ForAll)

    def some(self, body: Callable[..., Formula]) -> Formula:
        return self._closed(body, z3.Exists)


def _unknown(name: str, *sorts: Any) -> Function:
    if len(sorts) == 1:
        return _constant(z3.Const(name, sorts[0]))
    function = z3.Function(name, *sorts)
    made: dict[tuple[Any, ...], Value] = {}  # z3 is slow to make a term; one that is kept keeps its arguments' ids

    def applied(*place: Value) -> Value:
        key = tuple((each.get_id(),) if symbolic(each) else each for each in place)
        if key not in made:
            made[key] = function(*map(term, place, sorts, strict=False))
        return made[key]

    return applied


def any_state() -> Symbolic:
    return Symbolic({name: _unknown(name, *sorts) for name, sorts in (FIELDS | FIXED).items()})
