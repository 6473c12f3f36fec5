"""Formulas that are read twice: by a solver, and for a state of the model.

The text of a formula is the same for both. With terms of the solver as arguments, these functions build a larger term.
With Python's own values, they compute the answer.
"""

from collections.abc import Callable
from typing import Any

import z3

Formula = Any
"""A term of the solver, or True or False."""
Value = Any

MEMBER, RANK, EPOCH = (z3.DeclareSort(name) for name in ("Member", "Rank", "Epoch"))
NUMBER, TRUTH = z3.IntSort(), z3.BoolSort()


def _enumeration(name: str, *values: str) -> tuple[Any, dict[str, Any]]:
    sort, terms = z3.EnumSort(name, [f"{name.lower()}_{value or 'none'}" for value in values])
    return sort, dict(zip(values, terms, strict=True))


UNBORN, OVER = "unborn", "over"
AT, _AT = _enumeration(
    "At",
    *(UNBORN, "create_register", "read_members", "check_incarnation", "sign", "raise_attention", "arrive", "count_in"),
    *("await_barrier", "await_full", "propose_same_epoch", "read_register", "read_arrived", "read_heartbeat"),
    *("propose_new_epoch", "recover", OVER),
)
"""The steps of the model at which a process may stand, by their names."""
FLAG, _FLAG = _enumeration("Flag", "", "o", "f", "j")
MODE, _MODE = _enumeration("Mode", "", "slow", "join", "learn", "again")
_TERMS = {AT: _AT, FLAG: _FLAG, MODE: _MODE}
TEXTS = {str(term): text for terms in _TERMS.values() for text, term in terms.items()}
"""What the values are called in a formula -> what the model calls them."""


def symbolic(value: Value) -> bool:
    return isinstance(value, z3.ExprRef)


def is_value_of(text: str, sort: Any) -> bool:
    """Whether the sort has a flag, a mode or a step of this name."""
    return any(sort.eq(each) and text in terms for each, terms in _TERMS.items())


def term(value: Value, sort: Any) -> Value:
    """The solver's term for a value. Flags, modes and steps are written as texts."""
    if symbolic(value):
        return value
    if isinstance(value, bool) and sort.eq(TRUTH):
        return z3.BoolVal(value)
    return _TERMS[sort][value] if isinstance(value, str) else sort.cast(value)


def And(*parts: Formula) -> Formula:
    return _joined(parts, True, z3.Z3_mk_and)


def Or(*parts: Formula) -> Formula:
    return _joined(parts, False, z3.Z3_mk_or)


def _joined(parts: tuple[Formula, ...], neutral: bool, join: Callable[..., Formula]) -> Formula:
    """Python's own values decide, or do not matter. Only terms are left for the solver."""
    terms = []
    for part in parts:
        if part is not neutral:
            if part is (not neutral):
                return part
            terms.append(part)
    if len(terms) < 2:
        return terms[0] if terms else neutral
    return _formula(join, len(terms), (z3.Ast * len(terms))(*(each.ast for each in terms)))


def _formula(make: Callable[..., Any], *arguments: Any) -> Formula:
    """Made by z3's C interface, which checks the sorts. `z3.And` checks them again, and takes ten times as long."""
    return z3.BoolRef(make(TRUTH.ctx_ref(), *arguments), TRUTH.ctx)


def Not(part: Formula) -> Formula:
    return _formula(z3.Z3_mk_not, part.ast) if symbolic(part) else not part


def Implies(reason: Formula, consequence: Formula) -> Formula:
    return Or(Not(reason), consequence)


def when(reason: Formula, consequence: Callable[[], Formula]) -> Formula:
    """`Implies`, for a consequence that takes long to compute: it is left out where the reason is false."""
    return True if reason is False else Implies(reason, consequence())


def If(condition: Formula, yes: Value, no: Value, sort: Any = None) -> Value:
    """`sort`: needed where neither value is a term yet."""
    if not symbolic(condition):
        return yes if condition else no
    sort = (yes if symbolic(yes) else no).sort() if sort is None else sort
    return z3.If(condition, term(yes, sort), term(no, sort))


def equal(one: Value, other: Value) -> Formula:
    if symbolic(one):
        other = other if symbolic(other) else term(other, one.sort())
        return True if one.eq(other) else _formula(z3.Z3_mk_eq, one.ast, other.ast)
    return equal(other, one) if symbolic(other) else one == other


def among(value: Value, *those: str) -> Formula:
    return Or(*(equal(value, each) for each in those)) if symbolic(value) else value in those
