"""Stale reads break properties, unless each is at least as new as the last reply to the reader."""

import random
from collections.abc import Iterator
from typing import Any

import pytest

from coxless_model.checker.results import Verdict
from coxless_model.checker.search import explore
from coxless_model.checker.system import Action, State, apply, enabled, successors, violations
from coxless_model.runs import corpus, itf
from coxless_model.runs import stale_read_runs as stale
from coxless_model.spec import environment
from coxless_model.spec.environment import Hardened, hardened, held
from coxless_model.spec.stale_reads import once_held, remembering, told
from coxless_model.spec.store import EMPTY, PROBE, REPLYLESS, SILENT_WHEN_LOST, THERE, Key, Operation

LENGTHS = {
    "a_counter_from_before_another_process": 10,
    "signatures_from_before_a_lost_state": 20,
    "signatures_from_before_a_failed_vote": 20,
    "signatures_from_before_a_joiner": 25,
    "a_register_from_before_the_founding": 11,
}
Step = tuple[State, Action, State]


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("each", stale.BROKEN, ids=lambda each: each.name)
def test_one_stale_read_breaks_the_promise(each: stale.Broken) -> None:
    trace = corpus.broken(each)
    assert len(trace.actions) == LENGTHS[each.name]
    assert itf.deviation(trace.system, trace) is None
    assert sum("stale" in action["note"] for action in trace.actions) == 1
    last = itf.executed(trace.system, trace).states[-1]
    assert (each.breaks, trace.wrong) in violations(trace.system, last)


@pytest.mark.long
@pytest.mark.parametrize("each", stale.BROKEN, ids=lambda each: each.name)
def test_without_it_the_same_bounds_hold(each: stale.Broken) -> None:
    result = explore(hardened(each.ranks, each.iterations, lag=0, missing=(), **each.faults), symmetry=True)
    assert result.verdict is Verdict.HOLDS, result.counterexamples


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "iterations", "budgets", "states"),
    [
        (2, 2, {}, 761),
        (2, 2, {"failed_votes": 1}, 3487),
        (2, 2, {"lost_replies": 1}, 8008),
        (2, 2, {"suspicions": 1, "lost_replies": 1}, 16958),
        (2, 2, {"store_losses": 1}, 16185),
        (3, 2, {}, 12960),
    ],
)
def test_reads_as_new_as_the_last_reply_break_nothing(
    ranks: int, iterations: int, budgets: dict[str, int], states: int
) -> None:
    """`coxless verify` has the large bounds."""
    result = explore(hardened(ranks, iterations, lag=0, missing=(), monotonic_stale_reads=1, **budgets), symmetry=True)
    assert (result.verdict, result.states) == (Verdict.HOLDS, states)
    assert all(result.reached.values()) and not result.never_taken, (result.reached, result.never_taken)


def test_it_is_the_last_reply_that_keeps_them_from_breaking_anything(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reply older than the last one to the same process breaks the same properties as any stale read."""
    monkeypatch.setattr(environment, "shows_nothing", lambda operation, reply: True)
    monkeypatch.setattr(environment, "yet_to_read", lambda setting, rank, p, instance, losing: (("arrived", 1),))
    result = explore(hardened(2, 2, lag=0, monotonic_stale_reads=1, failed_votes=1), symmetry=True, properties=["S7"])
    assert [(found.property, len(found.trace.actions)) for found in result.counterexamples] == [("S7", 21)]


@pytest.mark.slow
def test_a_reader_that_is_told_what_its_own_set_has_overtaken_breaks_L3(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store with stale reads must confirm `set`, and the confirmation must count as a reply.

    Otherwise a reader can write the list of an epoch that the others have left, read an older register value, and not
    learn that its list must be deleted.
    """

    def forgetful(operation: Operation, reply: Any) -> bool:
        return reply is None or operation[0] == "delete_key"

    def hasty(*where: Any) -> tuple[Key, ...]:
        return (("register",),)

    monkeypatch.setattr(environment, "shows_nothing", forgetful)
    monkeypatch.setattr(environment, "yet_to_read", hasty)
    result = explore(
        hardened(2, 2, lag=0, monotonic_stale_reads=1, suspicions=1, lost_replies=1), symmetry=True, properties=["L3"]
    )
    assert [(found.property, len(found.trace.actions)) for found in result.counterexamples] == [("L3", 30)]


@pytest.mark.slow
def test_a_store_that_tells_the_truth_remembers_nothing() -> None:
    system = hardened(2, 2, missing=(), crashes=1, restarts=1, lost_replies=1)
    for seed in range(20):
        for _, _, after in walk(system, seed):
            assert after.shared.store.past == ()
            assert all(p.kept == () for rank in after.ranks for p in rank.processes)
            text = str(itf.encode_state(after))
            assert not any(f"'{field}'" in text for field in itf.UNLESS_USUAL)


@pytest.mark.slow
def test_when_the_last_stale_read_is_spent_the_past_is_forgotten() -> None:
    system = hardened(2, 2, missing=(), stale_reads=1)
    spent = 0
    for seed in range(40):
        for _, action, after in walk(system, seed):
            assert after.shared.budgets.stale_reads or after.shared.store.past == ()
            spent += "stale" in action.note
    assert spent > 5


def test_the_store_remembers_each_value_once_in_the_order_in_which_they_went() -> None:
    key, store = ("register",), EMPTY
    for value in ("a", "b", "a", "c"):
        store = remembering(store, store.put(key, value), key)
    assert once_held(store, key) == (None, "a", "b")
    gone = remembering(store, store.drop(key), key)
    assert once_held(gone, key) == (None, "a", "b", "c")
    assert once_held(remembering(gone, gone.put(("full", 1), 1), ("full", 1)), ("full", 1)) == (None,)


def test_a_stale_answer_is_what_the_operation_would_have_said() -> None:
    assert told(("read", ("register",)), None) == PROBE
    assert told(("wait", ("full", 1)), None) is None
    assert told(("wait", ("full", 1)), 1) == THERE
    assert told(("barrier_reply", ("count", 1), 2), 1) is None
    assert told(("barrier_reply", ("count", 1), 2), 2) == THERE
    assert told(("read", ("heartbeat", (0, 1, 0))), "beating") == "beating"


@pytest.mark.long
def test_only_what_changes_nothing_is_answered_with_the_past() -> None:
    late = set()
    for budgets in ({"stale_reads": 3}, {"monotonic_stale_reads": 3}):
        system = hardened(2, 3, missing=(), crashes=1, restarts=1, suspicions=1, failed_votes=1, **budgets)
        for seed in range(150):
            for _, action, _ in walk(system, seed):
                if "stale" in action.note or "behind" in action.note:
                    assert action.op is not None
                    late.add((action.op[0], action.op[1][0]))
    assert {operation for operation, _ in late} == set(SILENT_WHEN_LOST)
    assert {kind for _, kind in late} >= {"register", "arrived", "full", "count", "heartbeat"}


FAULTS = {"crashes": 1, "restarts": 1, "failed_votes": 1, "lost_replies": 1}


@pytest.mark.long
def test_what_is_told_behind_was_so_at_some_time_since_the_last_reply() -> None:
    """The two steps of the model agree with the definition: the store had this answer at or after the last reply."""
    seen = 0
    for seed in range(150):
        system = hardened(2, 2, missing=(), monotonic_stale_reads=6, **FAULTS)
        floors, states = {}, [system.initial()]
        for _, action, after in walk(system, seed, 150):
            rank = action.rank
            if action.name == "restart":
                floors[rank] = len(states)
            elif "behind" in action.note and action.op is not None:
                answers = {
                    at: told(action.op, held(states[at].shared, action.op[1]))
                    for at in range(floors[rank], len(states))
                }
                since = [at for at, answer in answers.items() if answer == action.result]
                assert since and answers[len(states) - 1] != action.result, (seed, action)
                if action.result is not None:
                    floors[rank] = since[0]
                seen += 1
            elif replied(action):
                floors[rank] = len(states)
            states.append(after)
    assert seen > 15


@pytest.mark.long
@pytest.mark.slow
def test_whatever_was_so_since_the_last_reply_may_be_told() -> None:
    """The converse: the model gives every answer that the store had since the last reply to the reader."""
    honest, system = (hardened(2, 2, missing=(), **FAULTS, **budget) for budget in ({}, {"monotonic_stale_reads": 1}))
    tried = 0
    for seed in range(60):
        run = list(walk(honest, seed, 80))
        floors = {0: 0, 1: 0}
        for at, (before, action, _) in enumerate(run):
            if action.op is not None and action.op[0] in SILENT_WHEN_LOST and usual(action.note):
                now = told(action.op, held(before.shared, action.op[1]))
                answers = {}
                for earlier in range(floors[action.rank], at):
                    answers[told(action.op, held(run[earlier][0].shared, action.op[1]))] = earlier
                for answer, earlier in answers.items():
                    if answer != now:
                        tried += 1
                        assert offered(system, run[:at], earlier, action, answer), (seed, at, action, answer, earlier)
            if action.name == "restart" or replied(action):
                floors[action.rank] = at + 1
    assert tried > 30


def usual(note: str) -> bool:
    return note in ("", "patience ran out")


def offered(system: Hardened, run: list[Step], earlier: int, wanted: Action, answer: Any) -> bool:
    """Whether a process that falls behind after so many steps of the run is told that answer at the end of it."""
    state = system.initial()
    for at, (_, action, _) in enumerate(run):
        if at == earlier:
            state = fallen_behind(system, state, wanted)
        state = apply(system, state, action)
    return any(
        (action.rank, action.op, action.result) == (wanted.rank, wanted.op, answer) and "behind" in action.note
        for action in enabled(system, state)
    )


def fallen_behind(system: Hardened, state: State, wanted: Action) -> State:
    assert wanted.op is not None
    return next(
        after
        for action, after in successors(system, state)
        if (action.rank, action.name, action.op) == (wanted.rank, "fall_behind", ("read", wanted.op[1]))
    )


def replied(action: Action) -> bool:
    """Whether the process was shown something of the store."""
    if action.op is None or any(word in action.note for word in ("lost", "not applied", "not delivered")):
        return False
    shown = action.result is not None or action.op[0] in REPLYLESS
    return shown and action.name not in ("clean_up", "fall_behind")


def walk(system: Hardened, seed: int, length: int = 120) -> Iterator[Step]:
    """A random run in which a rank does several steps before the next one comes; longest when one has fallen behind."""
    chance = random.Random(seed)
    state = system.initial()
    rank, change = 0, 0.3
    for _ in range(length):
        options = list(successors(system, state))
        ranks = sorted({action.rank for action, _ in options})
        if not ranks:
            return
        if rank not in ranks or chance.random() < change:
            others = [other for other in ranks if other != rank]
            rank, change = chance.choice(others or ranks), 0.15
        mine = [option for option in options if option[0].rank == rank]
        late = [option for option in mine if "behind" in option[0].note or option[0].name == "fall_behind"]
        usual_ones = [option for option in mine if system.fair(option[0]) is not None]
        # Faults are many, and would all come first.
        draw = chance.random()
        action, after = chance.choice(
            late if late and draw < 0.25 else usual_ones if usual_ones and draw < 0.85 else mine
        )
        if action.name == "fall_behind":
            change = 1.0
        yield state, action, after
        state = after
