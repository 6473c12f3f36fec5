"""For all sizes: whatever a step function of the model does consists of steps of the proof.

Each function runs on a process and a reply of symbols. For each path through it, the solvers have to show: where the
invariant holds, some steps of the proof are possible that leave the same process and the same store. So a change of
`spec/hardened.py` changes the obligations.

`read_arrived`, `read_heartbeat` and `close` are held to more than safety. A closer has to ask about exactly the members
that are missing, and may wait only if one of them is beating or too few have come. So a `close` that merely waits at
some size is not proved either.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from typing import Any, NamedTuple

import z3

from coxless_model.proof import concrete
from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.logic import (
    MEMBER,
    MODE,
    OVER,
    TRUTH,
    And,
    Formula,
    Implies,
    Not,
    Or,
    Value,
    equal,
    is_value_of,
)
from coxless_model.proof.scripts import ACTOR, CHOICE, Question, known_before, known_of_names
from coxless_model.proof.state import RECORD, State
from coxless_model.proof.steps import STEPS
from coxless_model.proof.ties import sets
from coxless_model.proof.ties.chains import CLOSING, before, chains
from coxless_model.proof.ties.replies import Beat, execute, of_symbols, of_terms
from coxless_model.proof.ties.sets import FLAGS, List, Many, Size
from coxless_model.proof.ties.source import Functions, Yielded
from coxless_model.proof.ties.symbols import ENDLESS, Opaque, Outside, Path, Refused, Symbol, paths, plain
from coxless_model.spec import hardened, process, recovery, step_table
from coxless_model.spec.process import Process
from coxless_model.spec.store import REPLYLESS
from coxless_model.spec.values import Signature

ACTION = "the model's "
"""Begins the name of the step in an obligation of this file."""
AS = concrete.AS | {"stopped": OVER}
"""Places of the model -> where the proof has such a process."""
RUN = ("take_incarnation", *STEPS, *concrete.AS, "clean_up")
"""The steps that run on symbols."""
KNOWLEDGE = ("mode", "member", "flag", "holds", "signed", "full", "beating", "join_timeout")
"""The fields that a process has under the same name in the model and in the proof."""
PASSED_ON: dict[str, Any] = {name: Opaque(f"`{name}`") for name in ("conn", "wrote", "queue", "kept")}
"""What a closer has, of any size, and has to leave as it is."""
CLOSED = ("goes on to write_members", "goes on to await_full")
"""After `close`, each path is a question of its own: cvc5 takes far longer for all at once."""
SUSPECTED = z3.Function("suspected", MEMBER, TRUTH)
"""Whom the actor has found silent so far. No step of the proof reads it."""


class Result(NamedTuple):
    """What a path of the model leaves."""

    store: State
    process: Process
    lost: bool = False
    """The connection broke in this step."""
    broken: Formula = False
    """It is broken, and the process has not noticed it."""
    way: str | None = None
    """How the step of the proof has to go, by the reply."""


def questions(
    missing: tuple[str, ...] = (), steps: tuple[str, ...] = RUN, changed: Mapping[str, str] | None = None
) -> Iterator[Question]:
    """A question for each step, and each place at which it may leave the process.

    Args:
        missing: The guards that the model lacks. The proof keeps them.
        steps: Which steps of the model to run.
        changed: The name of a module of the model -> a source to take in the place of its own.

    Raises:
        Refused: A step cannot run on symbols. The message has the lines.
    """
    functions, s = Functions(changed or {}), before()
    declared = "".join(f"{each.sexpr()}\n" for each in (SUSPECTED, *sets.LAST, *(one.decl() for one in sets.PICKED)))
    for step in steps:
        found: dict[str, list[tuple[Formula, Result | str]]] = defaultdict(list)
        for condition, ran in paths(s, partial(_run, functions, missing, step), _hint(s)):
            if (result := ran or "a branch that was not run") != IDLE:
                found[_outcome(result)].append((condition, result))
        for outcome, those in found.items():
            # With the invariant, which these do not need, the solvers give up on most counterexamples at `close`.
            given = (known_of_names() if step in CLOSING and outcome.startswith("goes") else known_before()) + declared
            if step in CLOSING and outcome in CLOSED:
                for place, one in enumerate(those, 1):
                    yield Question(ACTION + step, f"{outcome} ({place})", given, partial(_all_admitted, step, [one]))
            else:
                yield Question(ACTION + step, outcome, given, partial(_all_admitted, step, those))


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


IDLE = "no move for a member that is not missing"
"""The one result of which nothing has to be shown."""


def _run(functions: Functions, missing: tuple[str, ...], step: str, path: Path) -> Result | str:
    """One path through a step. A text says what it did that it never may."""
    try:
        return _result(functions, missing, step, path)
    except (Outside, AssertionError) as error:
        return sets.failure(error)
    except Exception as error:  # whatever it is, this path has no result, and nothing is known of it
        raise Refused(f"`{step}` cannot run for all sizes: {functions.located(error)}") from error


def _result(functions: Functions, missing: tuple[str, ...], step: str, path: Path) -> Result | str:
    """With the faults of a connection as in `spec/environment.py`."""
    s, p = path.state, _process(path, step)
    sizes: Any = (Size(path, s.ranks()), Size(path, s.min_ranks()), ENDLESS, Opaque("`lag`"))
    setting = process.Setting(*sizes)._replace(missing=missing)
    function = functions.on(path, step_table.STEPS.get(step, hardened.clean_up))
    disconnected = functions.on(path, recovery.disconnected)
    moves = function(setting, Symbol(path, s.rank(ACTOR)), p)
    if not isinstance(moves, Yielded):
        raise Refused("it is no generator")
    if not (found := list(moves.take())):
        return IDLE if step == "read_heartbeat" and not path.branch(s.unheard(ACTOR, CHOICE.member)) else "no move"
    move = next((each for each in found[:-1] if path.either()), found[-1])
    if step in CLOSING and (move.name, move.note, move.cost) != (step, "", ""):
        return "a move of another name, or at a cost"
    if step in ("take_incarnation", "clean_up"):
        store, reply = execute(path, ACTOR, move.op)
        return Result(store, move.then(reply))
    if path.branch(s.broken(ACTOR)) or path.either():  # the request is lost
        if move.op[0] in REPLYLESS:
            return Result(s, move.then(None), lost=True, broken=True)
        return Result(s, disconnected(setting, p, move, 0), lost=True)
    store, reply = execute(path, ACTOR, move.op)
    if move.op[0] not in REPLYLESS and path.either():  # the reply is lost
        return Result(store, disconnected(setting, p, move, 0), lost=True)
    if step == "read_heartbeat" and not isinstance(reply, Beat):
        return "another operation than to read a heartbeat"
    way = ("beating" if reply.beating else "silent") if isinstance(reply, Beat) else None
    return Result(store, move.then(reply), way=way)


def _process(path: Path, step: str) -> Process:
    """Any process that stands at this step. `_same_process` shows that each step leaves one of this form."""
    s = path.state
    symbol: Any = partial(sets.symbol, path)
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
    p = Process(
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
    if step == "read_heartbeat":
        looked: dict[str, Any] = {
            "signatures": sets.signatures(path, partial(_has_read, s)),
            "unheard": sets.members(path, partial(s.unheard, ACTOR)),
            "suspected": sets.members(path, SUSPECTED),
        }
        p = p._replace(rival=None, **looked)
    return p._replace(**PASSED_ON) if step in CLOSING else p


def _has_read(s: State, m: Value, flag: str) -> Formula:
    """A closer that has heard a heartbeat forgets the signatures. In the proof it no longer looks at them."""
    return And(Not(s.beating(ACTOR)), s.signatures(ACTOR, m, flag))


# --- Both -------------------------------------------------------------------------------------------------------------


def _all_admitted(step: str, those: list[tuple[Formula, Result | str]]) -> Formula:
    try:
        return And(*(Implies(condition, _admitted(step, result)) for condition, result in those))
    except Exception as error:  # a size in the place of an iteration, for example
        raise Refused(f"`{step}` leaves a process with a field of another type: {error}") from error


def _admitted(step: str, result: Result | str) -> Formula:
    if isinstance(result, str):
        return False
    s, q = before(), result.process
    named: Formula = True
    if step == "take_incarnation":  # the actor is whoever has the name that this process has taken
        assert q.me is not None
        named = And(equal(s.rank(ACTOR), plain(q.me.rank)), equal(s.number(ACTOR), plain(q.me.number)))
    options = []
    for chain in chains(step, result.lost, result.way):
        same = True if step == "clean_up" else _same_process(chain.after, result)
        if same is not False:
            options.append(And(chain.guard, same, _same_store(chain.after, result.store)))
    return Implies(named, And(Or(*options), _beside_the_proof(result) if step in CLOSING else True))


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
    parts = [there, (q.record is None) == (at == "create_register"), _may_delete(s, q), _same_sets(s, q)]
    if q.record is not None:
        fields |= of_terms(q.record)._asdict() | {"knows": q.members is not None, "broken": result.broken}
        parts.append(equal(plain(q.me), ACTOR))
        if q.members is not None:
            members: Any = q.members
            epoch = members.of.term if isinstance(members, List) else s.genesis()
            parts += [isinstance(members, List) or _is_empty(members), equal(epoch, fields["epoch"])]
    if at == "read_members":
        parts.append(equal(plain(q.mode), "join" if q.pending is None else "learn"))
    parts.append((q.proposal is not None) == (at == "propose_new_epoch"))
    if (coming := q.pending or q.proposal) is not None:
        fields |= {f"next_{name}": value for name, value in zip(RECORD, of_terms(coming), strict=True)}
    return And(*parts, *(equal(_field(s, name), plain(value)) for name, value in fields.items()))


def _is_empty(them: Any) -> bool:
    return type(them) is tuple and not them


def _exactly(them: Any, flags: tuple[str, ...], wanted: Callable[..., Formula]) -> Formula:
    """The collection has these members; or, with flags, these signatures."""
    if not isinstance(them, Many) and not _is_empty(them):
        return False

    def has(m: Value, *flag: str) -> Formula:
        if not isinstance(them, Many):
            return False
        member = sets.symbol(them.path, m)
        return them.holds(Signature(member, *flag) if flag else member)

    def only(m: Value) -> Formula:
        kind = Signature if flags else Symbol
        entries = them.at(m) if isinstance(them, Many) else []
        return And(*(Not(there) for there, each in entries if type(each) is not kind or (flags and not _flagged(each))))

    ways: list[tuple[str, ...]] = [(flag,) for flag in flags] or [()]
    return sets.every(lambda m: And(only(m), *(equal(has(m, *flag), wanted(m, *flag)) for flag in ways)))


def _flagged(signature: Any) -> bool:
    return type(signature.flag) is str and signature.flag in FLAGS


def _same_sets(s: State, q: Process) -> Formula:
    if q.at != "read_heartbeat":
        return _is_empty(q.signatures) and _is_empty(q.unheard)
    return And(_exactly(q.signatures, FLAGS, partial(_has_read, s)), _exactly(q.unheard, (), partial(s.unheard, ACTOR)))


def _beside_the_proof(result: Result) -> Formula:
    """What a closer does with the fields that the proof does not have."""
    s, q = before(), result.process
    if result.lost or q.at == "stopped":
        return True

    def suspected(m: Value) -> Formula:
        kept = And(result.way == "silent", Not(s.beating(ACTOR)), q.at != "await_full")
        return And(kept, Or(SUSPECTED(m), equal(m, CHOICE.member)))

    def successor(m: Value, than: Value) -> Formula:
        return And(Or(*(s.shown_arrived(ACTOR, s.k(ACTOR), m, flag) for flag in FLAGS)), s.newer(m, than))

    parts = [all(getattr(q, name) is it for name, it in PASSED_ON.items()), _exactly(q.suspected, (), suspected)]
    parts += [q.renewal == 0, *(each.generation == 0 for each in (q.record, q.proposal) if each is not None)]
    parts.append((q.rival is not None) == (q.at == "check_incarnation"))
    if (rival := plain(q.rival)) is not None:
        parts += [successor(rival, ACTOR), s.every(lambda m: Not(successor(m, rival)))]
    return And(*parts)


def _may_delete(s: State, q: Process) -> Formula:
    """The proof lets a list be gone at any time, and the register never."""
    if q.queue is PASSED_ON["queue"]:
        return True
    return And(*(key[0] == "members" or (len(key) > 1 and s.due(ACTOR, plain(key[1]))) for key in q.queue))


def _same_store(s: State, other: State) -> Formula:
    return And(
        *map(equal, s.register(), other.register(), strict=False),
        s.arrived is other.arrived or s.every(lambda k, m, f: equal(s.arrived(k, m, f), other.arrived(k, m, f))),
        s.counted is other.counted or s.every(lambda k, m: equal(s.counted(k, m), other.counted(k, m))),
        s.counter is other.counter or s.every(lambda m: equal(s.counter(s.rank(m)), other.counter(s.rank(m)))),
    )
