"""Mutants of the library. Each lacks one guard, and has the name of the model's mutant that lacks the same guard.

A mutant replaces code in a few places of the library. They are found in the syntax tree, as in tests/project/faults.
The changed functions get the code of the mutated source, so modules that have already imported them run the mutant too.
"""

import importlib
import inspect
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

import pytest

from tests.project.faults.fault import replaced


class Edit(NamedTuple):
    """As in `tests.project.faults.fault.Fault`."""

    place: str
    old: str
    new: str


class Mutant(NamedTuple):
    guard: str
    """The model's name for it (coxless_model.spec.mutants)."""
    edits: tuple[Edit, ...]


def mutant(guard: str, *edits: tuple[str, str, str]) -> Mutant:
    return Mutant(guard, tuple(Edit(f"protocol{place}", old, new) for place, old, new in edits))


ARRIVE, AWAIT_FULL, SIGN = ".barrier:arrive", ".barrier:await_full", ".barrier:sign"
PROPOSE_SAME_EPOCH, CLOSE, ENOUGH = ".barrier:propose_same_epoch", ".closing:close", ".closing:_enough"
FOUNDERS, UNSUSPECTED, COMMITTED_BY = ".closing:_founders", ".closing:unsuspected", ".closing:committed_by"
TAKE, JOIN, RENEW = ".joining:take_incarnation", ".joining:join", ".joining:renew"
SIGN_AS_JOINER, RAISE = ".joining:sign_as_joiner", ".joining:raise_attention"
RECOVER, REJOIN, LEARN, RUN = ".recovery:recover", ".recovery:_rejoin_barrier", ".learning:learn", ":_run"
DECIDE, LEAVE_BEHIND = ".state:RankState.decide", ".state:RankState.leave_behind"

END = "from coxless.errors import SupersededError\nraise SupersededError('a mutant ends')"
IMPORT_SET = "from coxless.protocol.operations import Set"
PROPOSE_SAME = 'text = yield from compare_set("propose_same_epoch", keys.REGISTER, expected, desired)'
PROPOSE_NEW = 'text = yield from compare_set("propose_new_epoch", keys.REGISTER, expected, desired)'
RAISE_ATTENTION = 'text = yield from compare_set("raise_attention", keys.REGISTER, expected, desired)'
READ_REGISTER = 'text = yield from read("read_register", keys.REGISTER)'
COMMITTED = 'return bool(votes) and all(flag == "o" for flag in votes)'
COUNT = 'state.full = yield from barrier("arrive", keys.count(k), len(state.listed))'
COUNTED = "return Phase.PROPOSE_SAME_EPOCH if state.full else Phase.SIGN"
COUNT_IN = f"{COUNT}\n{COUNTED}"
WOKEN = "return Phase.READ_REGISTER if woken else Phase.SIGN"
LISTED = "listed = list_of(candidates)"
EPOCH = "epoch = epoch_of(k + 1, encoded)"
MIN_RANKS = "len(candidates) >= state.min_ranks"
NAMED = "Member(state.rank, number, state.nonce)"
NOTHING_TO_RESTORE = """
if state.record.iteration == 0 or state.members is None:
    return Phase.CREATE_REGISTER
"""
CLEAN_BARRIER = """
if before.iteration >= 1:
    self.deletions += keys.barrier(before.iteration - 1)
"""
SEEN = "state.seen = members_of(signatures)"
TIMED_OUT = 'timed_out = yield from join_timed_out("read_arrived")'
LISTED_AS = "next((m for m, _ in state.members or () if m.rank == state.rank and not state.is_member), state.me)"
JOIN_THERE = "self.start_barrier(record, members, member=False)"
HOLDING_ON = (
    (
        LEAVE_BEHIND,
        f"{JOIN_THERE}\nreturn Phase.JOIN",
        f"""
held = self.is_member and self.flag != "j"
{JOIN_THERE}
self.flag = "f" if held else "j"
return Phase.JOIN
""",
    ),
    (SIGN_AS_JOINER, 'state.flag, state.signed = "j", True', "state.signed = True"),
    (SIGN_AS_JOINER, 'Signature(state.me, "j")', "Signature(state.me, state.flag)"),
)

MUTANTS = (
    Mutant(
        "holder_evicts",
        (Edit("runtime.peers.evictions:may_evict", 'state.is_member and (state.flag != "j" or nobody_holds)', "True"),),
    ),
    # --- The register ---
    mutant(
        "compare_set",
        (
            PROPOSE_SAME_EPOCH,
            PROPOSE_SAME,
            f"{IMPORT_SET}\nyield Set('propose_same_epoch', keys.REGISTER, desired)\ntext = desired",
        ),
        (CLOSE, PROPOSE_NEW, "yield Set('propose_new_epoch', keys.REGISTER, desired)\ntext = desired"),
    ),
    mutant(
        "spare_the_register",
        (DECIDE, CLEAN_BARRIER, f"self.deletions.append(keys.REGISTER){CLEAN_BARRIER}"),
    ),
    mutant(
        "own_proposal",
        (
            PROPOSE_SAME_EPOCH,
            PROPOSE_SAME,
            f"{PROPOSE_SAME}\ntext = desired if parse_record(text).iteration > k else text",
        ),
        (CLOSE, PROPOSE_NEW, f"{PROPOSE_NEW}\ntext = desired if parse_record(text).iteration > k + 1 else text"),
    ),
    mutant(
        "raise_compare",
        (
            RAISE,
            RAISE_ATTENTION,
            f"{IMPORT_SET}\nyield Set('raise_attention', keys.REGISTER, desired)\ntext = desired",
        ),
    ),
    mutant("restore_record", (RECOVER, "state.record.iteration == 0 or state.members is None", "True")),
    mutant(
        "restore_list",
        (RECOVER, 'yield Set("restore_members", keys.members(decided.epoch), encode_members(state.listed))', "pass"),
        (RECOVER, "state.written[decided.epoch] = state.listed", "pass"),
    ),
    mutant(
        "restore_as_decided",
        (
            RECOVER,
            "state.record._replace(attention=False)",
            "state.record._replace(attention=False, committed=False)",
        ),
    ),
    # --- Identity ---
    mutant("incarnation", *((place, NAMED, "Member(state.rank, 1, state.nonce)") for place in (TAKE, RENEW))),
    mutant("nonce", *((place, NAMED, "Member(state.rank, number, '80')") for place in (TAKE, RENEW))),
    mutant("stand_down", (RENEW, "counter > state.me.number", "False")),
    mutant("ask_counter", (CLOSE, "newer is not None and state.is_member", "newer is not None")),
    mutant("renew", (RENEW, "counter > state.me.number", "True")),
    mutant("renew_again", (RENEW, "state.renewing = True", "pass")),
    mutant("outnumber", (RENEW, "rival.number - counter + 1", "1")),
    mutant(
        "keep_name",
        (
            RECOVER,
            NOTHING_TO_RESTORE,
            f"""
if state.is_member:
    state.start_barrier(NOTHING, None, member=False)
    state.me = NOBODY
    return Phase.TAKE_INCARNATION
{NOTHING_TO_RESTORE.strip()}
""",
        ),
    ),
    mutant(
        "newest",
        (
            ".closing:candidates_of",
            "return tuple(Signature(member, flags[member]) for _, member in sorted(newest.items()))",
            "return tuple(Signature(member, flags[member]) for member in sorted(flags))",
        ),
    ),
    mutant(
        "superseded",
        (CLOSE, "newer is not None and state.is_member", "False"),
        (CLOSE, "newer is not None", "False"),
    ),
    mutant("incarnation_check", (JOIN, "newer is not None", "False")),
    # --- Founding ---
    mutant(
        "founding",
        (
            FOUNDERS,
            "candidates_of(signatures, ()) if len(signatures) >= state.world_size else ()",
            "candidates_of(signatures, ())",
        ),
        (FOUNDERS, "len(candidates) >= state.world_size", "True"),
    ),
    mutant(
        "await_ranks",
        (
            FOUNDERS,
            f"{SEEN}\n{TIMED_OUT}",
            f"looked = bool(state.seen)\n{SEEN}\n{TIMED_OUT}\ntimed_out = timed_out or looked",
        ),
    ),
    mutant("min_ranks", (ENOUGH, MIN_RANKS, "True"), (FOUNDERS, MIN_RANKS, "True")),
    # --- The count ---
    mutant(
        "members_only",
        (
            SIGN_AS_JOINER,
            "return Phase.CLOSE if k == 0 else Phase.AWAIT_FULL",
            f"""
if k == 0:
    return Phase.CLOSE
from coxless.protocol.operations import barrier
{COUNT}
{COUNTED}
""",
        ),
    ),
    mutant(
        "add_once",
        (
            ARRIVE,
            COUNT_IN,
            f"""
from coxless.protocol.operations import ConnectionBroken
try:
    {COUNT}
except ConnectionBroken:
    state.deletions = []
    {COUNT}
{COUNTED}
""",
        ),
    ),
    mutant(
        "fresh_count",
        (ARRIVE, "keys.count(k)", "keys.count(0)"),
        (
            DECIDE,
            "keys.barrier(before.iteration - 1)",
            "(keys.count(0), *keys.barrier(before.iteration - 1)[1:])",
        ),
    ),
    mutant(
        "peek",
        (
            RECOVER,
            READ_REGISTER,
            f"""
if state.is_member:
    yield from compare_set("look_at_count", keys.count(state.record.iteration), keys.PROBE, keys.PROBE)
{READ_REGISTER}
""",
        ),
    ),
    mutant(
        "timeout_decides_nothing",
        (ARRIVE, COUNTED, "return Phase.PROPOSE_SAME_EPOCH if state.full else Phase.DECIDED"),
    ),
    # --- Attention ---
    mutant("joiner_attention", (SIGN_AS_JOINER, "not state.record.attention", "False")),
    mutant("failure_attention", (ARRIVE, "not state.record.attention", "False")),
    mutant(
        "attention_first",
        (ARRIVE, COUNT_IN, COUNTED),
        (ARRIVE, "k = state.record.iteration", f"k = state.record.iteration\n{COUNT}"),
    ),
    mutant("look_after_full", (PROPOSE_SAME_EPOCH, "current.attention", "False")),
    mutant(
        "look_again",
        (
            CLOSE,
            PROPOSE_NEW,
            f"""
{PROPOSE_NEW}
if text != desired and parse_record(text).same_decision(current) and text != expected:
    state.record = current = parse_record(text)
    expected = text
    {PROPOSE_NEW}
""",
        ),
    ),
    # --- The slow path ---
    mutant(
        "patience",
        (AWAIT_FULL, WOKEN, "return Phase.READ_REGISTER if woken else Phase.AWAIT_FULL"),
        (ARRIVE, COUNTED, "return Phase.PROPOSE_SAME_EPOCH if state.full else Phase.AWAIT_FULL"),
    ),
    mutant("suspicion", (UNSUSPECTED, "not suspected", "True")),
    mutant(
        "persist",
        (AWAIT_FULL, WOKEN, f"if woken:\n    return Phase.READ_REGISTER\n{END}"),
        (ARRIVE, COUNTED, f"if state.full:\n    return Phase.PROPOSE_SAME_EPOCH\n{END}"),
    ),
    mutant("listen", (UNSUSPECTED, "not suspected", "False")),
    mutant(
        "heartbeats",
        (UNSUSPECTED, 'suspected = yield from read_heartbeat("read_heartbeat", member)', "suspected = True"),
    ),
    mutant(
        "sign_again",
        (
            RECOVER,
            "state.full, state.signed, state.news = False, False, NOTHING",
            "state.full, state.news = False, NOTHING",
        ),
        (CLOSE, "not state.full and state.me not in of_my_rank", "False"),
    ),
    mutant(
        "fresh_arrived",
        *((place, "keys.arrived(k)", "keys.arrived(0)") for place in (ARRIVE, SIGN_AS_JOINER, CLOSE)),
        *((place, "keys.arrived(state.record.iteration)", "keys.arrived(0)") for place in (SIGN, REJOIN)),
    ),
    mutant(
        "own_name",
        (SIGN_AS_JOINER, 'Signature(state.me, "j")', f'Signature({LISTED_AS}, "j")'),
        *(
            (place, "Signature(state.me, state.flag)", f"Signature({LISTED_AS}, state.flag)")
            for place in (ARRIVE, SIGN)
        ),
    ),
    # --- Lists and state ---
    mutant("content_addressed", (CLOSE, EPOCH, 'epoch = epoch_of(k + 1, "")')),
    mutant(
        "state_in_epoch",
        (
            CLOSE,
            EPOCH,
            f"""
{EPOCH}
if [member for member, _ in candidates] == [member for member, _ in state.listed]:
    epoch, listed, encoded = current.epoch, state.listed, encode_members(state.listed)
""",
        ),
    ),
    mutant("tell_holders", (CLOSE, LISTED, "listed = tuple(Listed(member, False) for member, flag in candidates)")),
    mutant("rejoin", (LEAVE_BEHIND, "k = self.record.iteration", END)),
    mutant(
        "reread",
        (JOIN, "return (yield from _start_again(state, epoch))", END),
        (LEARN, "return (yield from _newer_still(state))", END),
    ),
    mutant("drop_state", *HOLDING_ON),
    # What the library believes of its state is what it tells the others, so this is the same as `drop_state`.
    mutant("outdated_state", *HOLDING_ON),
    mutant("membership", (LEARN, "state.me in named_in(members)", "True")),
    mutant(
        "commit",
        (".state:RankState.epoch_text", 'f" {name} 1 0 "', 'f" {name} 0 0 "'),
        (
            PROPOSE_SAME_EPOCH,
            "Record(current.generation, k, current.epoch, True, False, winner)",
            "Record(current.generation, k, current.epoch, False, False, winner)",
        ),
    ),
    mutant("slow_commit", (COMMITTED_BY, COMMITTED, "return False")),
    mutant("votes", (COMMITTED_BY, COMMITTED, "return bool(votes)")),
    mutant("somebody_voted", (COMMITTED_BY, COMMITTED, 'return all(flag == "o" for flag in votes)')),
    mutant(
        "keep_vote",
        (RECOVER, READ_REGISTER, f'state.flag = "o" if state.flag == "f" else state.flag\n{READ_REGISTER}'),
    ),
    # --- Clean-up ---
    mutant(
        "spare_the_next",
        (DECIDE, CLEAN_BARRIER, f"self.deletions += keys.barrier(before.iteration + 1){CLEAN_BARRIER}"),
    ),
    mutant(
        "spare_the_list",
        (DECIDE, CLEAN_BARRIER, f"self.deletions.append(keys.members(record.epoch)){CLEAN_BARRIER}"),
    ),
    mutant(
        "clean_up",
        (
            DECIDE,
            "self.start_barrier(record, members, member=True)",
            "self.deletions = []\nself.start_barrier(record, members, member=True)",
        ),
        (LEAVE_BEHIND, JOIN_THERE, f"self.deletions = []\n{JOIN_THERE}"),
    ),
    mutant(
        "fresh_full",
        (AWAIT_FULL, "keys.full(state.record.iteration)", "keys.full(0)"),
        (RUN, "keys.full(state.record.iteration - 1)", "keys.full(0)"),
    ),
    mutant(
        "clean_up_behind",
        (LEAVE_BEHIND, "self.deletions += keys.barrier(k - 1)", "pass"),
        (LEAVE_BEHIND, "self._delete_vain_lists(record)", "pass"),
    ),
    mutant(
        "keep_queue",
        (AWAIT_FULL, WOKEN, f"state.deletions = state.deletions if woken else []\n{WOKEN}"),
        (ARRIVE, COUNTED, f"state.deletions = state.deletions if state.full else []\n{COUNTED}"),
    ),
    mutant("clean_up_late", (LEAVE_BEHIND, "record.iteration >= k + 2", "False")),
    mutant("clean_up_restored", (RECOVER, "state.written[decided.epoch] = state.listed", "pass")),
    mutant("clean_up_overruled", (LEAVE_BEHIND, "self.record.epoch in self.written", "False")),
    # --- Equivalent in the model: they break no property. Replay finds the difference nevertheless ---
    mutant("wake", (RUN, "state.record.winner == state.me", "False")),
    mutant("replaced", (".closing:absent_of", "newest[member.rank] < member", "newest[member.rank] != member")),
)

NONE_IN_THE_LIBRARY = {
    "fresh_timeout": (
        "this guard is in the driver, which answers JoinTimedOut by its own clock; a replay answers what the trace says"
    ),
    "own_clock": "this guard is in FailureDetector, which says who is suspected; a replay answers what the trace says",
    "finish_step": "this guard is in the caller: its loop calls advance, which counts the rank, only after the step",
    "train_listed": (
        "this guard is in the caller: it trains only after join or advance has returned a decision that lists the rank"
    ),
    "end_of_run": "the library's protocol has no last iteration; the key `published:` says that the training is over",
    "evict_hung": "this guard is in Evictions, by the clock; a replay asks only whether the rank may evict",
    "evict_aside": "this guard is in Evictions, which reads the mark; a replay asks only whether the rank may evict",
    "void_eviction": "this guard is in the supervisor, which a replay does not run",
    "step_aside": "this guard is in health.Monitor, which a replay does not run",
    "quarantine": "this guard is in health.Quarantine, which a replay does not run",
    "vote_after_all": "this guard is in health.Monitor, which a replay does not run",
    "outrun": (
        "there is no difference to see: a rank that iteration k+2 lists only if it arrived at k+1 can be nowhere else "
        "(EQUIVALENT)"
    ),
}
"""Guards of the model that have no mutant here, with the reason."""


def apply(given: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the mutant until the monkeypatch is undone."""
    modules: dict[str, list[Edit]] = {}
    for edit in given.edits:
        modules.setdefault(edit.place.partition(":")[0], []).append(edit)
    for name, edits in modules.items():
        module = importlib.import_module(f"coxless.{name}")
        source = inspect.getsource(module)
        for edit in edits:
            source = replaced(source, *edit)
        names: dict[str, Any] = dict(vars(module))
        exec(compile(source, str(module.__file__), "exec"), names)
        for function, code in changed(vars(module), names):
            monkeypatch.setattr(function, "__code__", code)


def changed(before: dict[str, Any], after: dict[str, Any]) -> Iterator[tuple[FunctionType, CodeType]]:
    """The functions and methods that were defined again, each with its new code."""
    for name, old in before.items():
        new = after.get(name)
        if new is old:
            continue
        if isinstance(old, FunctionType) and isinstance(new, FunctionType):
            yield old, new.__code__
        elif isinstance(old, type) and isinstance(new, type):
            yield from changed(dict(vars(old)), dict(vars(new)))
