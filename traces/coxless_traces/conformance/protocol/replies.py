"""Gives one process of the model and the library's generators the same random replies, and compares each step.

No store is involved, so a reply that is rare in a whole run is as likely as any other: a register that went back, a
list that is gone, two votes of one member. The iterations also pass 9 and 999, where their texts stop sorting as
numbers.
"""

from collections.abc import Iterator
from random import Random
from typing import Any, cast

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

_RANK, _WALKS, _STEPS = 1, 180, 40
_FIRST_ITERATIONS = (0, 0, 1, 8, 8, 9, 998)
_CORRUPT = Process("a CorruptStoreError", 0)


def differences_in_replies() -> Iterator[Difference]:
    """Give model and library the same random store replies, and yield the differences in how they react.

    Each of the random walks stops at its first step that differs. Their seeds are fixed.
    """
    for seed in range(_WALKS):
        steps: list[Action] = []
        try:
            differences = _walk(Random(seed), steps)
        except Exception as error:  # noqa: BLE001  (whatever the library raises, the model has not)
            differences = [Difference("the error", None, repr(error))]
        for each in differences:
            yield each._replace(what="\n  ".join([*map(told, steps), each.what]))


def _walk(chance: Random, steps: list[Action]) -> list[Difference]:
    """Give one process of the model and one of the library the same random store replies, and return any differences.

    Each step is appended to `steps`. The walk ends at a difference, at the step limit, or when the process ends.
    """
    size, least = chance.choice((2, 3)), chance.choice((1, 2))
    setting, store, zero = Setting(size, least, 10_000), Memory(), translation.number_text(0)
    p, replica = start(0), Replica(RankState(_RANK, size, least, nonce=zero, generation=zero), store)
    signed: list[Signature] = []
    replica.enter()
    while len(steps) < _STEPS and not replica.stopped:
        possible = [each for each in moves(setting, _RANK, p) if each.name != "clean_up"]
        move = chance.choice(possible) if p.at == "arrive" else possible[0]
        if replica.generator is None:
            replica.advance("o" if move.name == "arrive" else move.op[2].flag)
        if replica.operation != (wanted := translation.operation(move.name, move.op)):
            return [Difference("the operation", wanted, replica.operation)]
        if move.op[0] not in REPLYLESS and chance.random() < 0.08:
            steps.append(Action(_RANK, move.name, move.op, None, "connection lost"))
            p = disconnected(setting, p, move, 0)
            replica.break_connection(store)
        else:
            steps.append(Action(_RANK, move.name, move.op, _reply(chance, p, move, signed)))
            replica.join_timeout, p = p.join_timeout, _after(setting, p, move, steps[-1].result)
            try:
                replica.resume(_as_the_library_gets_it(steps[-1]))
            except CorruptStoreError:
                if p is _CORRUPT:
                    break
                raise
        if differences := compare_process(_RANK, p, replica):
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


def _after(setting: Setting, p: Process, move: Move, reply: Any) -> Process:
    """Return the next state of the model's process `p`, after the store operation of `move` has returned `reply`.

    This extends the model to replies that its own store never gives, such as an iteration number that went back.
    """
    if move.op[0] == "barrier" and reply != THERE:
        return next(moves(setting, _RANK, move.then(reply))).then(reply)  # the model takes two steps to time out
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


def _reply(chance: Random, p: Process, move: Move, signed: list[Signature]) -> Any:
    """Return a random, well-formed reply to the store operation of `move`, the next step of the model's process `p`.

    `signed` holds the votes that the last read of a barrier returned. It is updated in place, mostly by appending.
    """
    name, key, *arguments = move.op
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
            signers = [*_members(chance, p), *_members(chance, p), *names(p.members or ())[::2]]
            signed += [Signature(each, chance.choice("ooofj")) for each in signers if chance.random() < 0.7]
            return tuple(signed)
    other = _record(chance, p)
    if p.record is None or arguments[:1] == [MISSING]:
        return chance.choice((other, other, arguments[1]))
    other = other.raised() if other.same(p.record) else other  # nobody lowers attention
    return chance.choice((other, other, p.record.raised(), *(arguments or (p.record, PROBE))))


def _record(chance: Random, p: Process) -> Record:
    """Return a random decision (iteration, members, outcome) for an iteration near that of the model's process `p`.

    Its member list is either one that the process knows, or a new one that starts at that iteration.
    """
    k = chance.choice(_FIRST_ITERATIONS if p.record is None else [p.k + each for each in (-1, 0, 1, 1, 1, 2, 3)])
    if k <= 0:
        return genesis(0)
    listed = tuple(Listed(each, chance.random() < 0.5) for each in _members(chance, p))
    known = [*(each.epoch for each in (p.record, p.pending) if each is not None), *p.wrote]
    epoch = chance.choice([Epoch(k, listed), *(each for each in known if 0 < each.since <= k)])
    return Record(0, k, epoch, chance.random() < 0.5, chance.random() < 0.3, chance.choice(epoch.members).member)


def _members(chance: Random, p: Process) -> list[Member]:
    """Return one to three random crew members of different ranks, which usually include the model's process `p`."""
    assert p.me is not None
    drawn = [Member(rank, chance.choice((1, 2, 2, 3)), 0) for rank in range(3)]
    drawn[_RANK] = p.me if chance.random() < 0.9 else drawn[_RANK]
    return sorted(chance.sample(drawn, chance.choice((1, 2, 3, 3))))
