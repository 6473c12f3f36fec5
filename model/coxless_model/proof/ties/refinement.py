"""For all sizes: whatever a step function of the model does consists of steps of the proof.

Each function runs on a process and a reply of symbols. For each path through it, the solvers have to show: where the
invariant holds, some steps of the proof are possible that leave the same process and the same store. So a change of
`spec/hardened.py` changes the obligations.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, NamedTuple

from coxless_model.proof import concrete
from coxless_model.proof.effects import Setting, catch_up
from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.logic import MODE, OVER, And, Formula, Implies, Or, Value, equal, is_value_of
from coxless_model.proof.scripts import ACTOR, CHOICE, Question, known_before
from coxless_model.proof.state import RECORD, State, any_state
from coxless_model.proof.steps import STEPS, ways
from coxless_model.proof.ties.replies import Outside, execute, of_symbols, of_terms
from coxless_model.proof.ties.symbols import List, Path, Symbol, paths, plain, step_functions
from coxless_model.spec import process, step_table
from coxless_model.spec.process import Process
from coxless_model.spec.store import REPLYLESS

ACTION = "the model's "
"""Begins the name of the step in an obligation of this file."""
LOOPS = ("read_arrived", "read_heartbeat")
"""The steps that loop over a list. They are held against the proof within bounds only."""
AS = concrete.AS | {"stopped": OVER}
"""Places of the model -> where the proof has such a process."""
RUN = ("take_incarnation", *(step for step in STEPS if step not in LOOPS), *concrete.AS, "clean_up")
"""The steps that run on symbols."""
KNOWLEDGE = ("mode", "member", "flag", "holds", "signed", "full", "beating", "join_timeout")
"""The fields that a process has under the same name in the model and in the proof."""
MOST_STEPS = 3
"""How many steps of the proof may follow each other in one step of the model, besides a fault."""


class Result(NamedTuple):
    """What a path of the model leaves."""

    store: State
    process: Process
    lost: bool = False
    """The connection broke in this step."""
    broken: Formula = False
    """It is broken, and the process has not noticed it."""


def questions(missing: tuple[str, ...] = (), steps: tuple[str, ...] = RUN) -> Iterator[Question]:
    """A question for each step, and each place at which it may leave the process.

    Args:
        missing: The guards that the model lacks. The proof keeps them.
        steps: Which steps of the model to run.
    """
    endless: Any = math.inf
    setting = process.Setting(endless, endless, endless, missing=missing)
    functions, s = step_functions(), _state()
    for step in steps:
        found: dict[str, list[tuple[Formula, Result | str]]] = defaultdict(list)
        for condition, ran in paths(s, partial(_run, functions, setting, step), _hint(s)):
            result = ran or "a branch that was not run"
            found[_outcome(result)].append((condition, result))
        for outcome, those in found.items():
            yield Question(ACTION + step, outcome, known_before(), partial(_all_admitted, step, those))


@cache
def _state() -> State:
    return any_state()


def _hint(s: State) -> Formula:
    """What the invariant says of the actor alone. It spares most of the paths."""
    alone = _Alone(s.functions)
    names = ("register", "record", "learning", "members", "joiners", "places", "unknown", "shown_record")
    return And(*(CONJUNCTS[name].holds(alone) for name in (*names, "nothing_left_over")))


class _Alone(State):
    def every(self, body: Callable[..., Formula]) -> Formula:
        return body(ACTOR)


def _outcome(result: Result | str) -> str:
    if isinstance(result, str):
        return f"never {result}"
    return f"goes on to {result.process.at}" + (" after a lost message" if result.lost else "")


# --- The model --------------------------------------------------------------------------------------------------------


def _run(functions: dict[str, Any], setting: process.Setting, step: str, path: Path) -> Result | str:
    """One path through a step, with the faults of a connection as in `spec/environment.py`."""
    s, p = path.state, _process(path, step)
    function = functions[step_table.STEPS[step].__name__ if step in step_table.STEPS else step]
    try:
        *others, last = function(setting, Symbol(path, s.rank(ACTOR)), p)
        move = next((each for each in others if path.either()), last)
        if step in ("take_incarnation", "clean_up"):
            store, reply = execute(path, ACTOR, move.op)
            return Result(store, move.then(reply))
        if path.branch(s.broken(ACTOR)) or path.either():  # the request is lost
            if move.op[0] in REPLYLESS:
                return Result(s, move.then(None), lost=True, broken=True)
            return Result(s, functions["disconnected"](setting, p, move, 0), lost=True)
        store, reply = execute(path, ACTOR, move.op)
        if move.op[0] not in REPLYLESS and path.either():  # the reply is lost
            return Result(store, functions["disconnected"](setting, p, move, 0), lost=True)
        return Result(store, move.then(reply))
    except Outside as error:
        return str(error)
    except AssertionError:
        return "a failed assertion"


def _process(path: Path, step: str) -> Process:
    """Any process that stands at this step. `_same_process` shows that each step leaves one of this form."""
    s = path.state
    symbol: Any = partial(Symbol, path)
    if step == "take_incarnation":
        path.assume(And(CHOICE.number >= 0, CHOICE.number <= s.highest(s.rank(ACTOR))))  # its floor, a ghost
        return process.start(0)
    if step == "clean_up":
        path.assume(s.due(ACTOR, CHOICE.number))
        return Process("its own step", 0, queue=(("count" if path.either() else "arrived", symbol(CHOICE.number)),))
    path.assume(equal(s.at(ACTOR), AS.get(step, step)))
    fields = {name: symbol(_field(s, name)) for name in KNOWLEDGE}
    if step == "create_register":
        return Process(step, 0, symbol(ACTOR), **fields)
    record, coming = of_symbols(path, s.record(ACTOR)), of_symbols(path, s.next(ACTOR))
    return Process(
        step,
        0,
        symbol(ACTOR),
        record,
        record.epoch.members if path.branch(s.knows(ACTOR)) else None,
        pending=coming if step == "read_members" and fields["mode"] == "learn" else None,
        proposal=coming if AS.get(step, step) == "propose_new_epoch" else None,
        rival=symbol(CHOICE.member),
        wrote=(symbol(CHOICE.epoch),),  # the steps only ask whether one epoch is among them
        **fields,
    )


# --- The proof --------------------------------------------------------------------------------------------------------


class Chain(NamedTuple):
    """Steps of the proof, one after the other."""

    guard: Formula
    after: State

    def then(self, step: str) -> Iterator[Chain]:
        for way in ways(Setting(), self.after, ACTOR, CHOICE, step):
            if way.after is not None and way.guard is not False:
                yield Chain(And(self.guard, way.guard), way.after)


@cache
def _chains(step: str, lost: bool) -> tuple[Chain, ...]:
    """What a step of the model may consist of. Any steps of the proof would do: these are the ones that it needs."""
    nothing = Chain(True, _state())
    if lost:
        whole = _chains(step, False)
        return (*whole, *(later for chain in whole for later in chain.then("lose_connection")))
    found, last = [nothing, *nothing.then("end")], [] if step in AS else list(nothing.then(step))
    for _ in range(MOST_STEPS):
        found += last
        last = [later for chain in last for later in _at_once(step, chain)]
    return tuple(found)


def _at_once(step: str, chain: Chain) -> Iterator[Chain]:
    """The steps for which the model needs no operation of its own."""
    at = chain.after.at(ACTOR)
    if not isinstance(at, str):
        return
    if at == "await_barrier":  # the reply to the arrival is never old
        yield from chain._replace(after=catch_up(chain.after, ACTOR)).then(at)
    elif at == "read_members" or (step == "arrive" and at in ("count_in", "sign")):
        yield from chain.then(at)


# --- Both -------------------------------------------------------------------------------------------------------------


def _all_admitted(step: str, those: list[tuple[Formula, Result | str]]) -> Formula:
    return And(*(Implies(condition, _admitted(step, result)) for condition, result in those))


def _admitted(step: str, result: Result | str) -> Formula:
    if isinstance(result, str):
        return False
    s, q = _state(), result.process
    named: Formula = True
    if step == "take_incarnation":  # the actor is whoever has the name that this process has taken
        assert q.me is not None
        named = And(equal(s.rank(ACTOR), plain(q.me.rank)), equal(s.number(ACTOR), plain(q.me.number)))
    options = []
    for chain in _chains(step, result.lost):
        same = True if step == "clean_up" else _same_process(chain.after, result)
        if same is not False:
            options.append(And(chain.guard, same, _same_store(chain.after, result.store)))
    return Implies(named, Or(*options))


@cache
def _field(s: State, name: str) -> Value:
    return s.functions[name](ACTOR)


def _same_process(s: State, result: Result) -> Formula:
    q = result.process
    at = AS.get(q.at, q.at)
    known = at in (*STEPS, OVER) and (isinstance(q.mode, Symbol) or is_value_of(q.mode, MODE))
    there = known and equal(_field(s, "at"), at)
    if there is False or at == OVER:
        return there
    fields = {name: getattr(q, name) for name in KNOWLEDGE}
    parts = [there, (q.record is None) == (at == "create_register"), _may_delete(s, q)]
    if q.record is not None:
        fields |= of_terms(q.record)._asdict() | {"knows": q.members is not None, "broken": result.broken}
        parts.append(equal(plain(q.me), ACTOR))
        if q.members is not None:
            members: Any = q.members
            parts.append(equal(plain(members.epoch) if isinstance(members, List) else s.genesis(), fields["epoch"]))
    if at == "read_members":
        parts.append(equal(plain(q.mode), "join" if q.pending is None else "learn"))
    parts.append((q.proposal is not None) == (at == "propose_new_epoch"))
    if (coming := q.pending or q.proposal) is not None:
        fields |= {f"next_{name}": value for name, value in zip(RECORD, of_terms(coming), strict=True)}
    return And(*parts, *(equal(_field(s, name), plain(value)) for name, value in fields.items()))


def _may_delete(s: State, q: Process) -> Formula:
    """The proof lets a list be gone at any time, and the register never."""
    return And(*(key[0] == "members" or (len(key) > 1 and s.due(ACTOR, plain(key[1]))) for key in q.queue))


def _same_store(s: State, other: State) -> Formula:
    return And(
        *map(equal, s.register(), other.register()),
        s.arrived is other.arrived or s.every(lambda k, m, f: equal(s.arrived(k, m, f), other.arrived(k, m, f))),
        s.counted is other.counted or s.every(lambda k, m: equal(s.counted(k, m), other.counted(k, m))),
        s.counter is other.counter or s.every(lambda m: equal(s.counter(s.rank(m)), other.counter(s.rank(m)))),
    )
