"""Gives one process of the model and the library's generators the same random replies, and compares each step.

No store is involved, so a reply that is rare in a whole run is as likely as any other: a register that went back, a
list that is gone, two votes of one member. The iterations also pass 9 and 999, where their texts stop sorting as
numbers.
"""

import operator
from collections.abc import Callable, Mapping
from random import Random
from typing import Any, NamedTuple, cast

from hypothesis import strategies as st

from coxless.errors import CorruptStoreError
from coxless.protocol import RankState
from coxless_model.checker.system import Action, State
from coxless_model.explorer.view import said
from coxless_model.runs import itf
from coxless_model.spec.hardened import join_at, left_out, recover
from coxless_model.spec.process import Move, Process, Setting, at_barrier, start
from coxless_model.spec.recovery import disconnected
from coxless_model.spec.step_table import moves
from coxless_model.spec.store import MISSING, PROBE, REGISTER, REPLYLESS, THERE
from coxless_model.spec.values import Epoch, Listed, Member, Record, Signature, genesis, names
from coxless_traces import translation
from coxless_traces.conformance.protocol.lockstep import (
    Difference,
    Mismatch,
    Replica,
    compare_process,
    model_view,
    raised,
)
from coxless_traces.conformance.protocol.words import Compared, differences_in_words
from coxless_traces.conformance.targets import Memory

_STEPS = 40
_FIRST_ITERATIONS = (0, 0, 1, 8, 8, 9, 998)
_CORRUPT = Process("a CorruptStoreError", 0)
_RECORDS = {frozenset(each._fields): each for each in (Epoch, Listed, Member, Record, Signature)}


class Walk(NamedTuple):
    """The job of one process, and the source of its replies."""

    rank: int
    world_size: int
    min_ranks: int
    others: tuple[int, ...]
    """The other ranks that the replies speak of."""
    chance: Random


@st.composite
def walks(draw: st.DrawFn) -> Walk:
    size = draw(st.sampled_from((2, 3, 3, 4, 1, 11)))  # the text of rank 10 sorts before that of rank 2
    rank, least = draw(st.integers(0, size - 1)), draw(st.integers(1, min(size, 4)))
    others = [each for each in range(size) if each != rank and not draw(st.sampled_from((False, False, True)))]
    return Walk(rank, size, least, tuple(others), Random(draw(st.binary(min_size=8, max_size=8))))


class Choice(NamedTuple):
    """What was drawn for one step."""

    step: str
    move: int
    """Its place among the moves of the process, which has several only when it votes."""
    reply: Any = None
    lost: bool = False
    """Whether the connection breaks instead."""
    late: bool = False
    """Whether the join timeout has passed just before."""


class _Step(NamedTuple):
    choice: Choice
    before: Process
    action: Action
    after: Process

    @property
    def states(self) -> tuple[State, State]:
        """The process before and after, as the narration takes it."""
        before, after = (State(None, (each,) * (self.action.rank + 1)) for each in (self.before, self.after))
        return before, after

    def __str__(self) -> str:
        before, after = self.states
        late = "the join timeout has passed; " * self.choice.late
        return f"{self.action.name}: {late}{said(before, self.action, after)}"


class Walked(NamedTuple):
    """The steps of one process of the model."""

    rank: int
    setting: Setting
    steps: list[_Step]


def _moves(setting: Setting, rank: int, p: Process) -> list[Move]:
    return [each for each in moves(setting, rank, p) if each.name != "clean_up"]


def _walked(rank: int, size: int, least: int, choose: Callable[[Setting, Process], Choice | None]) -> Walked:
    """Let one process of the model take the chosen steps, until there is none or it ends."""
    setting, p, steps = Setting(size, least, 10_000), start(0), list[_Step]()
    while len(steps) < _STEPS and p.at != "stopped" and p is not _CORRUPT and (choice := choose(setting, p)):
        before = p._replace(join_timeout=True) if choice.late else p
        if (move := _moves(setting, rank, before)[choice.move]).name != choice.step:
            raise ValueError(f"step {len(steps) + 1} of the model is {move.name}, not {choice.step!r}")
        p = disconnected(setting, before, move, 0) if choice.lost else _after(setting, rank, before, move, choice.reply)
        times_out = move.op[0] in ("wait", "barrier") and choice.reply != THERE
        note = "connection lost" if choice.lost else "patience ran out" * times_out
        steps.append(_Step(choice, before, Action(rank, move.name, move.op, choice.reply, note), p))
        p = p._replace(queue=()) if p.at == "arrive" else p
    return Walked(rank, setting, steps)


def compare_drawn(walk: Walk) -> Compared:
    """Give model and library the same random store replies, and compare how they react."""
    chance, signed = walk.chance, list[Signature]()

    def choose(setting: Setting, p: Process) -> Choice:
        late, possible = p.at == "await_full" and chance.random() < 0.5, _moves(setting, walk.rank, p)
        move = possible[place := chance.randrange(len(possible)) if p.at == "arrive" else 0]
        lost = move.op[0] not in REPLYLESS and chance.random() < 0.08
        return Choice(move.name, place, None if lost else _reply(walk, p, move, signed), lost, late)

    return compare(_walked(*walk[:3], choose))


def loaded(stored: Mapping[str, Any]) -> Walked:
    """The model's steps under the replies of a trace. It raises any error for a damaged one."""
    rank, size, least = (operator.index(stored[name]) for name in ("rank", "world_size", "min_ranks"))
    if not (0 <= rank < size and 0 < least <= size):
        raise ValueError(f"no job has rank {rank}, world_size {size} and min_ranks {least}")
    choices = (Choice(**_rebuilt(itf.decode(each), outermost=True)) for each in stored["replies"])
    walked = _walked(rank, size, least, lambda *_: next(choices, None))
    for step in walked.steps:  # a malformed reply is to fail here, and not as a difference
        str(step), step.choice.lost or _as_the_library_gets_it(step.action), model_view(step.after)
    return walked


def _rebuilt(value: Any, *, outermost: bool = False) -> Any:
    """A decoded value, with the model's records in place of dictionaries."""
    if isinstance(value, dict):
        fields = {name: _rebuilt(part) for name, part in value.items()}
        return fields if outermost else _RECORDS[frozenset(fields)](**fields)
    return tuple(map(_rebuilt, value)) if isinstance(value, tuple) else value


def compare(walked: Walked) -> Compared:
    """Give the library the replies that the model has had, up to the first step in which they differ."""
    rank, setting, steps = walked
    job = {"rank": rank, "world_size": setting.ranks, "min_ranks": setting.min_ranks}
    store, zero = Memory(), translation.number_text(0)
    replica, lines = Replica(RankState(rank, setting.ranks, setting.min_ranks, nonce=zero, generation=zero), store), []
    for number, step in enumerate(steps, start=1):
        try:
            if number == 1:
                replica.enter()
            differences = _take(replica, step, store)
        except Exception as error:  # noqa: BLE001  (whatever the library raises, the model has not)
            differences = [raised(error)]
        if differences:
            steps = steps[:number]
            lines = [*differences_in_words(Mismatch(number, step.action, differences, ()), *step.states)][1:]
            break
    about = "Drawn replies of the store, with " + ", ".join(f"{name}={value}" for name, value in job.items())
    return Compared(about, steps, lines, lambda: job | {"replies": [itf.encode(each.choice) for each in steps]})


def _take(replica: Replica, step: _Step, store: Memory) -> list[Difference]:
    choice, before, action, after = step
    assert action.op is not None
    if replica.generator is None:
        replica.advance("o" if action.name == "arrive" else action.op[2].flag)
    if replica.operation != (wanted := translation.operation(action.name, action.op)):
        return [Difference("the operation", wanted, replica.operation)]
    if choice.lost:
        replica.break_connection(store)
    else:
        replica.join_timeout = before.join_timeout
        try:
            replica.resume(_as_the_library_gets_it(action))
        except CorruptStoreError:
            if after is _CORRUPT:
                return []
            raise
    differences = compare_process(action.rank, after, replica)
    if after.at == "arrive":
        replica.deletions.clear()
    return differences


def _as_the_library_gets_it(step: Action) -> object:
    if step.name == "read_arrived":  # in the order of arrival, which the model does not keep
        arrived = cast("tuple[Signature, ...]", step.result)
        return "".join(translation.text("arrived", (each,)) for each in arrived) or None
    return translation.reply(step)


def _after(setting: Setting, rank: int, p: Process, move: Move, reply: Any) -> Process:
    """Return the next state of the model's process `p`, after the store operation of `move` has returned `reply`.

    This extends the model to replies that its own store never gives, such as an iteration number that went back.
    """
    if move.op[0] == "barrier" and reply != THERE:
        return next(moves(setting, rank, move.then(reply))).then(reply)  # the model takes two steps to time out
    after = move.then(reply)
    if p.record is None:
        return after
    if after.member and not p.member and after.record is not None and after.record.epoch == p.record.epoch:
        return left_out(setting, p, after.record, after.members)  # a joiner is only in a list that it has signed for
    if p.at in ("create_register", "recover", "restore_register"):
        return after
    if move.name == "read_register" and p.mode in ("join", "learn"):  # a list was missing
        if reply != PROBE and reply.epoch == (p.pending or p.record).epoch:
            return _CORRUPT
        if p.mode == "join":
            return at_barrier(p, "create_register") if reply == PROBE else join_at(setting, p, reply)
    if move.op[1] == REGISTER and reply != PROBE and reply.iteration <= p.k:
        is_usual = p.mode != "learn" and reply.same(p.record)
        return after if is_usual else recover(setting, p)  # the store has lost data, though the connection held
    return after


def _reply(walk: Walk, p: Process, move: Move, signed: list[Signature]) -> Any:
    """Return a random, well-formed reply to the store operation of `move`, the next step of the model's process `p`.

    `signed` holds the votes that the last read of a barrier returned. It is updated in place, mostly by appending.
    """
    chance, (name, key, *arguments) = walk.chance, move.op
    if name in REPLYLESS:
        return None
    match key[0]:
        case "incarnation":
            return chance.choice((1, 2, 3) if name == "add" else (PROBE, 1, 2, 3))
        case "count" | "full":
            return chance.choice((THERE, None))
        case "heartbeat":
            return chance.choice(("silent", "silent", "beating"))
        case "members":
            return key[1].members if chance.random() < 0.7 else PROBE
        case "arrived":
            signed[:] = signed if chance.random() < 0.6 else []
            signers = [*_members(walk, p), *_members(walk, p), *names(p.members or ())[::2]]
            signed += [Signature(each, chance.choice("ooofj")) for each in signers if chance.random() < 0.7]
            return tuple(signed)
    other = _record(walk, p)
    if p.record is None or arguments[:1] == [MISSING]:
        return chance.choice((other, other, arguments[1]))
    other = other.raised() if other.same(p.record) else other  # nobody lowers attention
    return chance.choice((other, other, p.record.raised(), *(arguments or (p.record, PROBE))))


def _record(walk: Walk, p: Process) -> Record:
    """Return a random decision (iteration, members, outcome) for an iteration near that of the model's process `p`.

    Its member list is either one that the process knows, or a new one that starts at that iteration.
    """
    chance = walk.chance
    k = chance.choice(_FIRST_ITERATIONS if p.record is None else [p.k + each for each in (-1, 0, 1, 1, 1, 2, 3)])
    if k <= 0:
        return genesis(0)
    listed = tuple(Listed(each, chance.random() < 0.5) for each in _members(walk, p))
    known = [*(each.epoch for each in (p.record, p.pending) if each is not None), *p.wrote]
    epoch = chance.choice([Epoch(k, listed), *(each for each in known if 0 < each.since <= k)])
    return Record(0, k, epoch, chance.random() < 0.5, chance.random() < 0.3, chance.choice(epoch.members).member)


def _members(walk: Walk, p: Process) -> list[Member]:
    """Return random crew members of different ranks, at least one, which usually include the model's process `p`."""
    assert p.me is not None
    chance = walk.chance
    drawn = [Member(rank, chance.choice((1, 2, 2, 3)), 0) for rank in (walk.rank, *walk.others)]
    drawn[0] = p.me if chance.random() < 0.9 else drawn[0]
    return sorted(chance.sample(drawn, min(chance.randint(1, len(drawn) + 1), len(drawn))))
