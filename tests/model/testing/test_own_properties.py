"""A user's property is checked by each search, and its counterexample can be drawn and replayed."""

import re
from datetime import timedelta
from functools import partial

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.checker.naive_search import naive_search
from coxless_model.checker.search import explore
from coxless_model.runs.opening import open_trace
from coxless_model.testing.snapshot import snapshot


def rank_1_stays(job):
    """Rank 1 is in every list."""
    return job.iteration == 0 or 1 in job.participants


WAYS = {
    "hypothesis": lambda mine, output: Model(2, 2, suspicions=1, join_timeouts=0, properties=[mine]).run_hypothesis(
        output=output
    ),
    "search": lambda mine, output: Model(2, 2, suspicions=1, join_timeouts=0, properties=[mine]).search(output=output),
    "scenario": lambda mine, output: Scenario(2, output=output).advance().suspect(1).advance(2).check(mine),
}


def failure(way, mine, output):
    with pytest.raises(CounterexampleError) as caught:
        WAYS[way](mine, output)
    return caught.value


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_the_counterexample_ends_where_the_property_fails_and_is_drawn_and_replayed(way, tmp_path):
    error = failure(way, rank_1_stays, tmp_path / "a folder")
    _, file, system, run = open_trace(str(error.path))
    assert error.property == file.broken == "rank_1_stays"
    assert [rank_1_stays(snapshot(system, state)) for state in run.states] == [True] * error.steps + [False]

    drawn = CliRunner().invoke(main, ["picture", str(error.path), "-o", str(tmp_path / "a.svg")])
    assert drawn.exit_code == 0, drawn.output
    picture = (tmp_path / "a.svg").read_text(encoding="utf-8")
    assert "rank_1_stays is violated" in picture and "Rank_1_stays" not in picture
    replayed = CliRunner().invoke(main, ["replay", "--target", "memory", str(error.path)])
    assert replayed.exit_code == 0, replayed.output
    assert f"{error.steps} steps, no difference" in replayed.output and "not checked again" in replayed.output


def by_assert(job):
    assert rank_1_stays(job), "<b>gone</b>\x1b[2J"


def by_text(job):
    return None if rank_1_stays(job) else "<b>gone</b>\x1b[2J"


@pytest.mark.parametrize("mine", [by_assert, by_text])
def test_a_property_may_assert_or_say_what_is_wrong_and_its_text_stays_text(mine, tmp_path):
    error = failure("scenario", mine, tmp_path)
    assert str(error).splitlines()[0].endswith(r"steps: <b>gone</b>\x1b[2J")
    assert CliRunner().invoke(main, ["picture", str(error.path), "-o", str(tmp_path / "a.html")]).exit_code == 0
    assert "&lt;b&gt;gone" in (tmp_path / "a.html").read_text(encoding="utf-8")


def test_a_lambda_is_named_by_its_line_and_a_partial_by_its_function(tmp_path):
    error = failure("scenario", mine := lambda job: job.iteration < 2, tmp_path)
    assert error.path.parent == tmp_path
    assert open_trace(str(error.path)).file.broken == f"lambda_in_line_{mine.__code__.co_firstlineno}"
    assert failure("scenario", partial(rank_1_stays), tmp_path).property == "rank_1_stays"


def test_the_error_says_what_the_property_asks_for(tmp_path):
    assert str(failure("scenario", rank_1_stays, tmp_path)).splitlines()[1] == "rank_1_stays: Rank 1 is in every list."


@pytest.mark.parametrize("way", WAYS)
def test_a_wrong_folder_is_refused_before_anything_fails(way):
    with pytest.raises(TypeError, match="output is None: give the path of a folder"):
        WAYS[way](lambda job: True, None)


def test_a_trace_that_is_too_large_to_open_is_kept_and_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr("coxless_model.runs.files.MOST_BYTES", 1000)
    error = failure("scenario", rank_1_stays, tmp_path)
    assert error.path.exists() and "no command opens" in str(error) and "coxless replay" not in str(error)
    with pytest.warns(UserWarning, match="no command opens"):
        Scenario(2).advance().save(tmp_path / "large.itf.json")


@pytest.mark.long
def test_the_search_shows_a_property_every_snapshot_that_a_plain_search_has():
    seen = [], []
    fast, plain = (Model(2, 2, crashes=1, join_timeouts=1, properties=[each.append]) for each in seen)
    assert explore(fast._system, invariants=fast._system.invariants).states == naive_search(plain._system, None).states
    assert set(map(repr, seen[0])) == set(map(repr, seen[1]))
    assert 20 < len(seen[0]) < len(seen[1]) / 5


@pytest.mark.parametrize("way", WAYS)
def test_an_error_in_a_property_is_the_users_error(way, tmp_path):
    with pytest.raises(AttributeError, match="no attribute 'participant'") as caught:
        WAYS[way](lambda job: job.participant, tmp_path)
    assert re.match(r"The property lambda_in_line_\d+ raised this for Snapshot\(iteration=0", caught.value.__notes__[0])
    with pytest.raises(TypeError, match=r"returned \(\): return True, False or None"):
        WAYS[way](lambda job: job.participants, tmp_path)


def S1(job):
    return True


def deadlock(job):
    return True


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"crash": 1}, ValueError, "unknown fault 'crash'; did you mean crashes"),
        ({"crashes": -1}, ValueError, "crashes is -1"),
        ({"ranks": "2"}, ValueError, "ranks has to be a number"),
        ({"properties": rank_1_stays}, TypeError, "give a list of functions"),
        ({"properties": ["S1"]}, TypeError, "a property is a function of the job's state, not 'S1'"),
        ({"properties": [S1]}, ValueError, "rename your property"),
        ({"properties": [deadlock]}, ValueError, "rename your property"),
    ],
)
def test_a_wrong_model_is_refused(options, error, message):
    with pytest.raises(error, match=message):
        Model(**options)


@pytest.mark.slow
def test_a_search_that_does_not_end_is_no_pass():
    with pytest.raises(TimeoutError, match="has shown nothing, since 0:00:00 has passed: give a longer timeout"):
        Model(3, 3, crashes=1).search(timeout=timedelta(0))
    with pytest.raises(TimeoutError, match=r"has shown nothing, since the states do not fit .*: give smaller bounds"):
        Model(4, 4, crashes=2, restarts=2).search()
