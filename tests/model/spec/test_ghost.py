"""The properties are judged by what happened, not by what a process believes.

Both agree in the correct protocol, and a process with wrong beliefs hides no violation.
"""

import pytest

from coxless_model.checker.results import NO_LIMITS, Verdict
from coxless_model.checker.search import Search, explore
from coxless_model.checker.system import Action, State
from coxless_model.spec.environment import hardened
from coxless_model.spec.ghost import GroundTruth, answered, broke, contradictions, truth_after, voted
from coxless_model.spec.mutants import by_name, mutant
from coxless_model.spec.process import Move, Process, constantly, start
from coxless_model.spec.properties import bounded_store, trains
from coxless_model.spec.store import EMPTY, REGISTER
from coxless_model.spec.values import Member, genesis

DECEIVED = {
    "keep_vote": "S8: the rank itself forgot that its step failed, and signs that it worked",
    "outdated_state": "S7: the rank itself takes the state that it has for the present one",
    "finish_step": "S3: the rank itself takes its step for made",
    "await_ranks": "S3: the founder itself takes the join timeout for over",
    "train_listed": "S4: the rank itself does not take itself for a participant",
    "restore_as_decided": "S1: the rank itself goes by the other record from then on",
    "keep_name": "S6: the rank itself takes its old name for that of a process that is gone",
    "end_of_run": "L2: the rank itself takes the run for over",
    "keep_queue": "L3: the rank itself forgot what it had to delete, as it does when a connection breaks",
}
"""Mutants that are wrong about themselves, so that a property which believed them would see nothing: each passed every
property before.
"""


@pytest.mark.parametrize("guard", DECEIVED)
def test_a_process_that_is_wrong_about_itself_deceives_no_property(guard: str) -> None:
    which = by_name(guard)
    result = explore(mutant(which), symmetry=True, properties=[which.killed_by])
    assert result.verdict is Verdict.VIOLATED
    assert DECEIVED[guard].startswith(f"{which.killed_by}: ")


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    "budgets",
    [
        {"failed_votes": 1, "lost_replies": 1},
        {"suspicions": 1, "failed_votes": 1, "join_timeouts": 1},
        {"crashes": 1, "restarts": 1},
        {"store_losses": 1, "join_timeouts": 1},
    ],
    ids=str,
)
def test_in_the_protocol_what_a_process_believes_of_itself_is_true(budgets: dict[str, int]) -> None:
    search = Search(hardened(2, 3 if "suspicions" in budgets else 2, lag=0, missing=(), **budgets))
    search.run(NO_LIMITS, None)
    voters = 0
    for key in list(search.parents):
        state: State = search.packed.unpack(key)
        for local in state.ranks:
            for p, truth in zip(local.processes, local.truths, strict=True):
                if p.record is None:
                    assert truth == GroundTruth()
                    continue
                assert truth.waited == p.join_timeout
                if trains(p):
                    assert (truth.holds, truth.flag if truth.went else "") == (p.holds, p.flag)
                    voters += bool(truth.went)
                else:
                    assert truth.flag == p.flag == "j"
                if truth.told is not None and p.mode == "learn":
                    assert truth.told == (p.pending and p.pending.lowered())
    assert voters


def move(cost: str = "", name: str = "arrive") -> Move:
    return Move(name, ("barrier", ("count", 1), 2), constantly(start(0)), cost=cost)


def training() -> Process:
    return start(0)._replace(at="arrive", record=genesis(0)._replace(iteration=1), member=True, flag="")


def test_how_a_step_went_is_decided_once() -> None:
    failed = voted(GroundTruth(), training(), move("failed_votes"))
    assert failed == GroundTruth("f", holds=False)
    assert voted(failed, training(), move()) == failed, "a second try does not undo it"
    assert voted(GroundTruth(), training(), move()) == GroundTruth("o", holds=True)
    assert voted(GroundTruth(), training(), move(name="clean_up")) == GroundTruth(), (
        "it has not come to the end of its step"
    )
    assert voted(failed, training()._replace(at="sign", flag="o"), move(name="sign")) == failed, "whatever it signs"


def test_the_state_is_held_as_long_as_no_iteration_is_missed() -> None:
    step, before = Action(0, "propose_same_epoch", None, None), training()
    assert before.record is not None
    nothing_told = None
    for k, member, holds in ((2, True, True), (3, True, False), (2, False, False)):
        after = before._replace(record=before.record._replace(iteration=k), member=member)
        assert truth_after(GroundTruth("o", holds=True), before, after, step, nothing_told).holds is holds


def test_a_compare_set_of_a_missing_key_tells_nothing() -> None:
    """It is answered with what it expected."""
    record = genesis(0)
    action = Action(0, "raise_attention", ("compare_set", REGISTER, record, record.raised()), record)
    assert answered(action, EMPTY) is None
    assert answered(action, EMPTY.put(REGISTER, record)) == record


def test_a_record_that_the_store_never_told_breaks_s1() -> None:
    before = training()._replace(at="propose_new_epoch", me=Member(0, 1, 0))
    assert before.record is not None
    proposal = before.record._replace(iteration=2, winner=before.me)
    after = before._replace(record=proposal)
    further = proposal._replace(iteration=3)
    step = Action(0, "propose_new_epoch", ("compare_set", REGISTER, before.record, proposal), further)
    truth = GroundTruth("o", holds=True)
    assert [wrong.property for wrong in contradictions(truth, before, after, step, further, 3)] == ["S1"]
    assert not [*contradictions(truth, before, after, step, proposal, 3)]
    assert not [*contradictions(truth._replace(told=proposal), before, after, step, None, 3)], (
        "it was told before, and has read the list since"
    )


def test_only_a_connection_that_breaks_excuses_who_forgets() -> None:
    assert broke(Action(0, "clean_up", ("delete_key", ("count", 0)), None, "connection lost"))
    assert broke(Action(0, "arrive", ("barrier", ("count", 1), 2), None, "reply lost, second process"))
    assert not broke(Action(0, "await_barrier", ("barrier_reply", ("count", 1), 2), None, "patience ran out"))
    assert not broke(Action(0, "sign", ("append", ("arrived", 1), None), None, "not applied")), (
        "without a reply it goes unnoticed"
    )


def test_a_key_of_a_kind_that_nobody_deletes_counts_against_the_bound() -> None:
    system = hardened(1, 4)
    state = system.initial()
    store = EMPTY.put(REGISTER, genesis(0)._replace(iteration=3)).put(("log", 1), "text").put(("incarnation", 0), 1)
    assert (
        bounded_store(state._replace(shared=state.shared._replace(store=store)))
        == "1 keys were left behind for good: log"
    )


@pytest.mark.long
def test_attention_at_a_register_that_is_restored_too_far_back_promises_nothing_for_a_later_barrier() -> None:
    """A joiner restores iteration 1 and raises attention there. Then a member restores iteration 2, and closes it."""
    system = hardened(2, 3, store_losses=1, join_timeouts=1)
    assert explore(system, symmetry=True, properties=["L2"]).verdict is Verdict.HOLDS
