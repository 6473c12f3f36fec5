"""What the proof takes on trust: that a collection of symbols means what Python's own does."""

from collections.abc import Iterator
from functools import cache
from itertools import product
from typing import Any

import pytest
import z3
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coxless_model.proof.logic import MEMBER, RANK, Formula, equal
from coxless_model.proof.scripts import ACTOR, CHOICE
from coxless_model.proof.ties import sets
from coxless_model.proof.ties.chains import before
from coxless_model.proof.ties.replies import of_symbols
from coxless_model.proof.ties.source import Functions
from coxless_model.proof.ties.symbols import Outside, Path, paths, plain
from coxless_model.spec import hardened
from coxless_model.spec.process import Process, Setting
from coxless_model.spec.values import Epoch, Indexed, Listed, Member, Record, Signature
from tests.fuzz.reach import reached, reaches


@reaches("a member", "no member")
@given(st.integers(0, 2000), st.integers(1, 5), st.integers(0, 2000))
@example(2000, 1, 1999)
def test_indexed_is_a_tuple_at_any_size(size: int, stride: int, rank: int) -> None:
    members = tuple(Member(each * stride, 1, 0) for each in range(size))
    indexed = Indexed(members)
    assert (indexed, tuple(indexed), len(indexed)) == (members, members, size)
    assert all(each in indexed for each in members)
    for other in (Member(rank, 1, 0), Member(rank, 2, 0)):
        assert (other in indexed) == (other in members)
        reached("a member" if other in members else "no member")


RANKS = 5
MEMBERS = [Member(rank, number, 0) for rank in range(RANKS) for number in (1, 2)]
TERMS = {member: z3.Const(str(member), MEMBER) for member in MEMBERS}


def ground(formula: Formula) -> Formula:
    """Each quantifier written out for these members. With quantifiers, z3 sometimes gives up."""
    if z3.is_quantifier(formula):
        cases = [ground(z3.substitute_vars(formula.body(), m)) for m in TERMS.values()]
        return z3.And(cases) if formula.is_forall() else z3.Or(cases)
    return z3.substitute(formula, *((each, ground(each)) for each in quantifiers(formula, set())))


def quantifiers(formula: Formula, seen: set[int]) -> Iterator[Formula]:
    if formula.get_id() not in seen:
        seen.add(formula.get_id())
        if z3.is_quantifier(formula):
            yield formula
        else:
            for each in formula.children():
                yield from quantifiers(each, seen)


@cache
def closed_on_symbols() -> list[tuple[Formula, Any]]:
    s, functions = before(), Functions({})

    def run(path: Path) -> Process | None:
        record = of_symbols(path, s.record(ACTOR))
        fields: dict[str, Any] = {
            "signatures": sets.signatures(path, lambda m, flag: s.signatures(ACTOR, m, flag)),
            **{name: sets.symbol(path, s.functions[name](ACTOR)) for name in ("full", "join_timeout")},
        }
        sizes: Any = (sets.Size(path, s.ranks()), sets.Size(path, s.min_ranks()), 99)
        p = Process("read_heartbeat", 0, sets.symbol(path, ACTOR), record, record.epoch.members, **fields)
        try:
            closed: Process = functions.on(path, hardened.close)(Setting(*sizes), p)
        except Outside:
            return None
        return closed

    return [(ground(path), result) for path, result in paths(s, run, hint=z3.BoolVal(True))]


def facts(setting: Setting, p: Process) -> Iterator[Formula]:
    """The process as a state of the proof. The solver has to find the new list by itself."""
    s, listed = before(), {each.member for each in p.members or ()}
    ranks = [z3.Const(f"rank {rank}", RANK) for rank in range(RANKS)]
    yield from (z3.Distinct(ranks), z3.Distinct(*TERMS.values()), s.epoch(ACTOR) != CHOICE.epoch)
    yield from (z3.Or([last(rank) == m for m in TERMS.values()]) for last in sets.LAST for rank in ranks)
    for member, m in TERMS.items():
        yield from (s.rank(m) == ranks[member.rank], s.number(m) == member.number)
        yield s.listed(s.epoch(ACTOR), m) == (member in listed)
        yield from (s.signatures(ACTOR, m, flag) == ((member, flag) in p.signatures) for flag in "ofj")
    yield s.size(CHOICE.epoch) == z3.Sum([z3.If(s.listed(CHOICE.epoch, m), 1, 0) for m in TERMS.values()])
    yield from (s.k(ACTOR) == p.k, s.full(ACTOR) == p.full, s.join_timeout(ACTOR) == p.join_timeout)
    yield from (s.ranks() == setting.ranks, s.min_ranks() == setting.min_ranks)


def same(symbolic: Process | None, q: Process) -> Formula:
    if symbolic is None or symbolic.at != q.at or symbolic.proposal is None or q.proposal is None:
        return symbolic is not None and symbolic.at == q.at
    s, epoch, holds = before(), plain(symbolic.proposal.epoch), dict(q.proposal.epoch.members)
    return z3.And(
        equal(plain(symbolic.proposal.committed), q.proposal.committed),
        *(s.listed(epoch, m) == (member in holds) for member, m in TERMS.items()),
        *(s.listed_holder(epoch, TERMS[member]) == it for member, it in holds.items()),
    )


VOTES = {Signature(MEMBERS[0], "o"), Signature(MEMBERS[2], "o"), Signature(MEMBERS[5], "j")}
"""Two members agree, and a third has been replaced. Random signatures seldom commit."""


@pytest.mark.long
@reaches("await_full", "founded", "committed", "aborted")
@example(numbers=[1, 1, 1, 0, 0], signed=VOTES, k=1, full=False, timeout=False, min_ranks=3)
@example(numbers=[1, 1, 1, 1, 0], signed=VOTES, k=1, full=True, timeout=False, min_ranks=1)
@settings(max_examples=60, deadline=None)
@given(
    numbers=st.lists(st.sampled_from((1, 2, 0)), min_size=RANKS, max_size=RANKS),
    signed=st.sets(st.sampled_from([Signature(*each) for each in product(MEMBERS, "ofj")]), max_size=8),
    k=st.integers(0, 1),
    full=st.booleans(),
    timeout=st.booleans(),
    min_ranks=st.integers(1, RANKS),
)
def test_close_gives_on_symbols_what_it_gives_on_values_and_nothing_else(
    *, numbers: list[int], signed: set[Signature], k: int, full: bool, timeout: bool, min_ranks: int
) -> None:
    members = tuple(Listed(Member(rank, number, 0), True) for rank, number in enumerate(numbers) if number)
    record, setting = Record(0, k, Epoch(k, members), False, True, None), Setting(RANKS, min_ranks, 99)
    p = Process("", 0, MEMBERS[0], record, members, full=full, signatures=tuple(sorted(signed)), join_timeout=timeout)
    q, solver = hardened.close(setting, p), z3.Solver()
    solver.add(*facts(setting, p))
    assert solver.check(z3.Or([z3.And(path, same(result, q)) for path, result in closed_on_symbols()])) == z3.sat
    differs = [z3.And(path, z3.Not(same(result, q))) for path, result in closed_on_symbols()]
    assert solver.check(z3.Or(differs)) == z3.unsat
    reached(q.at if q.proposal is None else "founded" if not k else "committed" if q.proposal.committed else "aborted")
