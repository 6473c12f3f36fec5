"""A job's scenario does what its calls say, and its failures are found, shrunk and drawn."""

from functools import partial
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner
from hypothesis import settings

from coxless_model import CounterexampleError, JobModel, JobScenario, hypothesis_machine
from coxless_model.cli.picture import picture
from coxless_model.runs.opening import open_trace
from coxless_model.savepoints.mirrors.state import Budgets
from coxless_model.savepoints.mirrors.system import Mirrors

ALL = (0, 1, 2)
STORIES = {
    "a spare": (lambda job: job.begin_savepoint().lose(1).replace(1).recover(), (ALL, 1, 2, 0, 0, "")),
    "no spare": (lambda job: job.lose(1).recover().savepoint(), ((0, 2), 2, 2, 0, 0, "")),
    "a lost mirror": (lambda job: job.checkpoint().savepoint().lose(0).lose(1).recover(), ((2,), 1, 1, 1, 0, "")),
    "all is lost": (lambda job: job.lose(0).lose(1).recover(), (0, 0, "failed")),
    "a crash in a mirror": (lambda job: job.begin_savepoint().fail_rank(2).recover(), (ALL, 2, 2, 0, 0, "")),
    "a notice in a mirror": (lambda job: job.begin_savepoint().stop(1).recover(), ((0, 2), 2, 2, 0, 0, "")),
    "a stop in a mirror": (lambda job: job.begin_savepoint().stop().recover(copies=False), (2, 0, "stopped")),
    "an end in an upload": (lambda job: job.begin_checkpoint().begin_savepoint().finish(), (2, 0, "finished")),
    "a stalled mirror": (lambda job: job.begin_savepoint().stall(0).recover(), (ALL, 1, 2, 0, 0, "")),
    "an unkillable rank": (lambda job: job.stall(1, "kill").recover(), ((0, 2), 1, 2, 0, 0, "")),
    "a cut heals": (lambda job: job.cut(0).recover().savepoint().heal().recover(), (ALL, 2, 2, 0, 0, "")),
    "a majority is cut off": (lambda job: job.checkpoint().cut(0, 1).recover(), ((2,), 1, 1, 1, 0, "")),
    "two stores are lost": (lambda job: job.lose_store().recover().lose_store().recover(), ((2,), 1, 1, 0, 0, "")),
    "all machines are new": (lambda job: job.checkpoint().lose(0).lose(1).lose(2).resubmit(), (ALL, 1, 2, 1, 0, "")),
    "a resubmission": (lambda job: job.begin_savepoint().stop().recover().resubmit(2), ((0, 1), 2, 2, 2, 0, "")),
}
"""What follows the first savepoint of three machines, and the last fields of the state afterwards."""


def story(name, **options):
    return STORIES[name][0](JobScenario(3, **options).savepoint())


@pytest.mark.parametrize("name", STORIES)
def test_a_story_has_its_end(name):
    expected = STORIES[name][1]
    assert story(name).state[-len(expected) :] == expected


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda job: job.lose(1), "it is gone already"),
        (lambda job: job.lose(3), "lose.3."),
        (lambda job: job.replace(0), "machine 0 takes part"),
        (lambda job: job.savepoint(), "recover.. first"),
        (lambda job: job.stall(0, "miror"), "mirror"),
        (lambda job: job.cut(0, 2), "leave one on the other"),
        (lambda job: job.heal(), "no link is cut"),
        (lambda job: job.resubmit(), "the job runs"),
    ],
)
def test_a_call_that_cannot_be_is_named_and_changes_nothing(call, error):
    job = JobScenario(3).lose(1)
    before = repr(job), job.states
    with pytest.raises(ValueError, match=error):
        call(job)
    assert (repr(job), job.states) == before


def test_a_checkpoint_that_has_lost_a_part_is_not_taken_for_written():
    job = JobScenario(3).savepoint().begin_checkpoint().lose(2).recover()
    with pytest.raises(ValueError, match=r"savepoint\(\) first"):
        job.checkpoint()
    assert job.savepoint().checkpoint().state.checkpoint == 2


def test_the_store_moves_only_away_from_a_machine_that_goes():
    job = JobScenario(3)
    assert job.cut(2).recover().heal().recover().store == 0
    assert job.lose_store().replace(0).recover().store == 1
    assert job.stop(1).recover().store == 0
    assert job.lose_store().recover().savepoint().stop().recover().resubmit().store == 0


def test_a_job_below_its_minimum_writes_a_checkpoint_and_waits():
    job = JobScenario(3, min_machines=3).savepoint().lose_store().recover()
    assert (job.state, job.store) == (((), 1, 2, 1, 0, ""), 1)
    with pytest.raises(ValueError, match="waits for 3 machines"):
        job.savepoint()
    assert job.replace(0).recover().state.training == ALL
    with pytest.raises(ValueError, match="no quorum"):
        job.cut(0, 2).recover()


def test_a_property_sees_the_end_of_an_earlier_submission(tmp_path):
    job = JobScenario(1, output=tmp_path).savepoint().stop().recover()
    before = job.states
    assert job.resubmit().states[: len(before)] == before
    with pytest.raises(CounterexampleError, match="when the job has stopped") as error:
        job.check(lambda job: not job.outcome)
    assert open_trace(str(error.value.path)).run.states[-1].shared.ended


@pytest.mark.parametrize("how", [JobModel.search, partial(JobModel.run_hypothesis, seed=1)], ids=["search", "random"])
def test_an_own_property_is_found_in_a_job_of_the_given_size_and_keeps_its_text(tmp_path, how):
    def nobody_trains(job):
        return not job.training or "tick 1 of (0, 1)"

    with pytest.raises(CounterexampleError, match=r"nobody_trains is violated.*tick 1 of \(0, 1\)") as error:
        how(JobModel(2, 3, properties=[nobody_trains]), output=tmp_path)
    assert open_trace(str(error.value.path)).system == Mirrors(2, 3, Budgets())


def test_an_own_property_fails_at_its_first_wrong_state_and_is_drawn(tmp_path):
    def has_a_mirror(job):
        return job.copies != 1

    with pytest.raises(CounterexampleError, match="has_a_mirror is violated"):
        story("a spare", output=tmp_path).check(has_a_mirror)
    (trace,) = map(str, tmp_path.iterdir())
    assert open_trace(trace).run.actions[-1].name == "crash"
    assert CliRunner().invoke(picture, [trace, "-o", str(tmp_path / "job.svg")]).exit_code == 0
    text = " ".join(ElementTree.parse(tmp_path / "job.svg").getroot().itertext())
    assert "machine 2" in text and "has_a_mirror" in text


@pytest.mark.slow
def test_hypothesis_finds_a_mutant_and_shrinks_the_job(tmp_path):
    mutant = Mirrors(3, 4, Budgets(crashes=2, restarts=2, stalls=2), "kill_deadline")
    with pytest.raises(CounterexampleError, match="M10"):
        hypothesis_machine.check(mutant, settings(hypothesis_machine.FIND), tmp_path, seed=1)
    found = open_trace(str(*tmp_path.iterdir()))
    assert found.system == Mirrors(2, 1, Budgets(stalls=1), "kill_deadline")
    assert "write" not in [each.name for each in found.run.actions]
