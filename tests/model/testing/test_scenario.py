"""A scenario does what its words say, and refuses what the job cannot do."""

from copy import copy

import pytest
from hypothesis import find, given, settings
from hypothesis import strategies as st

from coxless_model import Scenario, scenarios
from coxless_model.runs.opening import open_trace
from tests.fuzz.reach import reached, reaches


def running(ranks=3, **options):
    return Scenario(ranks, **options).advance(2)


def steps(scenario):
    return [(action.rank, action.name, action.note) for action in scenario._run.actions]


@pytest.mark.parametrize(
    ("words", "iteration", "participants", "holders", "committed"),
    [
        ("advance()", 3, (0, 1, 2), (0, 1, 2), True),
        ("advance(to=7)", 7, (0, 1, 2), (0, 1, 2), True),
        ("crash(1).advance()", 3, (0, 2), (0, 2), True),
        ("crash(1).restart(1).advance()", 3, (0, 1, 2), (0, 2), True),
        ("crash(1).advance().restart(1).advance()", 4, (0, 1, 2), (0, 2), True),
        ("crash(1).restart(1).advance(2)", 4, (0, 1, 2), (0, 1, 2), True),
        ("crash(0).crash(1).crash(2).restart(2).advance()", 3, (2,), (), False),
        ("crash(1, before='arrive').advance()", 3, (0, 2), (0, 2), True),
        ("crash(1, before='wake').advance()", 3, (0, 1, 2), (0, 1, 2), True),
        ("crash(1, before='wake').advance(2)", 4, (0, 2), (0, 2), True),
        ("suspect(0).advance()", 3, (1, 2), (1, 2), True),
        ("suspect(0).suspect(2).advance()", 3, (1,), (1,), True),
        ("suspect(0).advance(2)", 4, (0, 1, 2), (1, 2), True),
        ("fail_step(2).advance()", 3, (0, 1, 2), (0, 1, 2), False),
        ("lose_reply(1).advance()", 3, (0, 1, 2), (0, 1, 2), True),
        ("lose_reply(1, of='propose_same_epoch').advance()", 3, (0, 1, 2), (0, 1, 2), True),
        ("lose_store()", 2, (0, 1, 2), (0, 1, 2), True),
        ("lose_store().advance()", 3, (0, 1, 2), (0, 1, 2), True),
        ("lose_store().crash(0).restart(0).advance()", 3, (0, 1, 2), (1, 2), True),
    ],
)
def test_the_job_comes_out_as_the_protocol_promises(words, iteration, participants, holders, committed):
    job = eval(f"running().{words}").state
    assert (job.iteration, job.participants, job.holders, job.committed) == (
        iteration,
        participants,
        holders,
        committed,
    )


@pytest.mark.parametrize(
    ("words", "fault", "step"),
    [
        ("crash(1, before='wake')", "crashes", (1, "crash", "")),
        ("suspect(1)", "suspicions", (0, "read_heartbeat", "wrong suspicion")),
        ("fail_step(1)", "failed_votes", (1, "sign", "the step failed")),
        ("lose_reply(1)", "lost_replies", (1, "arrive", "reply lost")),
        ("lose_reply(2, of='propose_same_epoch')", "lost_replies", (2, "propose_same_epoch", "reply lost")),
        ("lose_reply(2, of='wake')", "lost_replies", (2, "wake", "not applied")),
        ("lose_store()", "store_losses", (-1, "lose_store", "")),
    ],
)
def test_each_word_is_its_fault_of_the_model_and_no_other(words, fault, step):
    scenario = eval(f"running().{words}.advance()")
    assert step in steps(scenario)
    assert [name for name, times in scenario.state.faults.items() if times] == [fault]


def test_a_restarted_rank_asks_to_join_before_the_others_arrive():
    scenario = running()
    before = len(steps(scenario))
    after = steps(scenario.crash(1).restart(1))[before:]
    assert {rank for rank, *_ in after} == {1} and after[-1][1] == "raise_attention"
    assert (scenario.state.alive, scenario.state.taking_part) == ((0, 1, 2), {0: 2, 2: 2})


def test_the_first_rank_wins_the_decision():
    assert [running().advance(first=rank)._run.state.ranks[0].processes[0].record.winner.rank for rank in (2, 1)] == [
        2,
        1,
    ]


def test_a_job_is_founded_without_a_rank_that_never_came():
    job = Scenario(3).crash(0).advance().state
    assert (job.iteration, job.participants) == (1, (1, 2)) and job.faults["join_timeouts"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("crash(3)", "the rank is 3: give an integer from 0 to 2"),
        ("crash(True)", "the rank is True"),
        ("crash(1).crash(1)", r"rank 1 has crashed: restart\(1\) first"),
        ("restart(1)", r"rank 1 is running: crash\(1\) first"),
        ("crash(1).restart(1).suspect(1)", "rank 1 does not take part in iteration 2"),
        ("advance(to=2)", "to is 2: give an integer from 3"),
        ("advance(0)", "times is 0"),
        ("advance(1, to=9)", "give one of them"),
        ("save('never.svg')", "names a picture"),
        ("crash(1, before='wak')", "unknown step 'wak'; did you mean wake"),
        ("crash(1, before='sign').advance()", "cannot happen .* rank 1 takes: arrive, await_barrier, propose_same"),
        ("crash(0).crash(1).advance()", "iteration 3 needs 2 of the ranks, and 1 can take part"),
        ("suspect(0).suspect(1).advance()", "iteration 3 needs 2 of the ranks, and 1 can take part: suspect fewer"),
        ("crash(0).crash(1).crash(2).lose_store()", "store-loss clause"),
        ("suspect(1).state", r"suspect\(1\) strikes in the next advance, and none follows"),
        ("lose_reply(1).save('never')", "none follows"),
    ],
)
def test_what_the_job_cannot_do_is_refused_with_the_reason(words, message):
    with pytest.raises(ValueError, match=message):
        eval(f"running(min_ranks=2).{words}")


def test_a_refused_advance_leaves_the_scenario_as_it_was():
    scenario = running(min_ranks=3).crash(1)
    states = scenario.states
    with pytest.raises(ValueError, match="needs 3"):
        scenario.fail_step(0).advance()
    assert scenario.states == states
    assert scenario.restart(1).advance().state.committed


def test_a_copy_goes_its_own_way():
    scenario = running()
    assert copy(scenario).crash(1).advance().state.participants == (0, 2)
    assert scenario.advance().state.participants == (0, 1, 2)


@pytest.mark.slow
def test_a_saved_scenario_is_a_trace_that_names_its_calls(tmp_path):
    scenario = running().suspect(1).advance()
    opened = open_trace(str(scenario.save(tmp_path / "mine.itf.json")))
    assert opened.run == scenario._run.trace
    assert opened.file.prose == "Scenario(ranks=3).advance(times=2).suspect(1).advance()"


@pytest.mark.long
@pytest.mark.slow
@reaches("crashes", "restarts", "suspicions", "failed_votes", "lost_replies", "store_losses", "iteration 3", "rejoin")
@settings(max_examples=100)
@given(st.one_of(scenarios(ranks=st.integers(2, 3), min_ranks=least, max_iterations=4) for least in (1, 2)))
def test_a_drawn_scenario_prints_as_its_code_and_the_job_can_go_on(scenario):
    job = scenario.state
    reached(*(name for name, times in job.faults.items() if times), job.iteration >= 3 and "iteration 3")
    reached(job.iteration > 1 and job.holders != job.participants and "rejoin")
    assert 1 <= job.iteration <= 4
    assert steps(eval(repr(scenario))) == steps(scenario)
    assert scenario.advance().state.participants == job.alive


@pytest.mark.long
def test_a_drawn_scenario_shrinks_to_the_fault_that_matters():
    def loses_an_update(scenario):
        return scenario.state.iteration > 1 and not scenario.state.committed

    found = find(
        scenarios(ranks=2, faults=["lose_reply", "fail_step"]), loses_an_update, settings=settings(max_examples=200)
    )
    assert repr(found) == "Scenario(ranks=2).advance().fail_step(0).advance()"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ranks": 0}, "ranks is 0"),
        ({"min_ranks": 4}, r"min_ranks \(4\) must be at most"),
        ({"max_iterations": 0}, "max_iterations is 0"),
        ({"faults": ["crashes"]}, "did you mean crash"),
    ],
)
def test_wrong_bounds_of_the_strategy_are_refused_at_once(options, message):
    with pytest.raises(ValueError, match=message):
        scenarios(**options)
