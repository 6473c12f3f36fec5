"""Gives one process of the model and the library's generators the same random replies, and compares each step.

No store is involved, so a reply that is rare in a whole run is as likely as any other: a register that went back, a
list that is gone, two votes of one member. The iterations also pass 9 and 999, where their texts stop sorting as
numbers.
"""

from random import Random
from typing import Any, NamedTuple, cast

from hypothesis import strategies as st

from coxless.errors import CorruptStoreError
from coxless.protocol import RankState
from coxless_model.checker.system import Action
from coxless_model.spec.hardened import join_at, left_out, recover
from coxless_model.spec.process import Move, Process, Setting, at_barrier, start
from coxless_model.spec.recovery import disconnected
from coxless_model.spec.step_table import moves
from coxless_model.spec.store import MISSING, PROBE, REGISTER, REPLYLESS, THERE
from coxless_model.spec.values import Epoch, Listed, Member, Record, Signature, genesis, names
from coxless_traces import translation
from coxless_traces.conformance.protocol.lockstep import Difference, Replica, compare_process, told
from coxless_traces.conformance.targets import Memory

_STEPS = 40
_FIRST_ITERATIONS = (0, 0, 1, 8, 8, 9, 998)
_CORRUPT = Process("a CorruptStoreError", 0)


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


def difference_in_replies(walk: Walk) -> Difference | None:
    """Give model and library the same random store replies, and return the first difference in how they react."""
    steps: list[Action] = []
    try:
        differences = _walk(walk, steps)
    except Exception as error:  # noqa: BLE001  (whatever the library raises, the model has not)
        differences = [Difference("the error", None, repr(error))]
    job = f"world_size={walk.world_size}, min_ranks={walk.min_ranks}"
    return next((each._replace(what="\n  ".join([job, *map(told, steps), each.what])) for each in differences), None)


def _walk(walk: Walk, steps: list[Action]) -> list[Difference]:
    """Give one process of the model and one of the library the same random store replies, and return any differences.

    Each step is appended to `steps`. The walk ends at a difference, at the step limit, or when the process ends.
    """
    rank, size, least, _, chance = walk
    setting, store, zero = Setting(size, least, 10_000), Memory(), translation.number_text(0)
    p, replica = start(0), Replica(RankState(rank, size, least, nonce=zero, generation=zero), store)
    signed: list[Signature] = []
    replica.enter()
    while len(steps) < _STEPS and not replica.stopped:
        possible = [each for each in moves(setting, rank, p) if each.name != "clean_up"]
        move = chance.choice(possible) if p.at == "arrive" else possible[0]
        if replica.generator is None:
            replica.advance("o" if move.name == "arrive" else move.op[2].flag)
        if replica.operation != (wanted := translation.operation(move.name, move.op)):
            return [Difference("the operation", wanted, replica.operation)]
        if move.op[0] not in REPLYLESS and chance.random() < 0.08:
            steps.append(Action(rank, move.name, move.op, None, "connection lost"))
            p = disconnected(setting, p, move, 0)
            replica.break_connection(store)
        else:
            steps.append(Action(rank, move.name, move.op, _reply(walk, p, move, signed)))
            replica.join_timeout, p = p.join_timeout, _after(setting, rank, p, move, steps[-1].result)
            try:
                replica.resume(_as_the_library_gets_it(steps[-1]))
            except CorruptStoreError:
                if p is _CORRUPT:
                    break
                raise
        if differences := compare_process(rank, p, replica):
            return differences
        if p.at == "await_full" and chance.random() < 0.5:
            p = p._replace(join_timeout=True)
        if p.at == "arrive":
            p, replica.deletions[:] = p._replace(queue=()), []
    return []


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
