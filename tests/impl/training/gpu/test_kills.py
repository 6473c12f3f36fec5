"""Real processes are killed while they train on a backend that fails as NCCL does."""

import re
from functools import partial

import pytest
import torch

from coxless_traces.recordings.files import read_folder
from coxless_traces.testkit import kill_at
from tests.conformance.data_parallel.recorded.jobs import check
from tests.impl.training.gpu.jobs import UPDATES, train

pytestmark = pytest.mark.processes
_usual = {}


@pytest.fixture
def ends_as_usual(crew):
    def compare(ranks, faults=(), *, like=None, **options):
        key = ranks, *(like or {}).items()
        if key not in _usual:
            _usual[key] = crew(ranks, partial(train, **like or {})).results[0]
        assert _usual[key][1] == UPDATES
        for result in crew(ranks, partial(train, **(like or {}) | options), *faults).results:
            torch.testing.assert_close(result, _usual[key], rtol=0, atol=0)

    return compare


def test_stale_gradients_of_a_rank_that_aborts_and_dies_are_not_committed(ends_as_usual):
    ends_as_usual(2, like={"norm": False}, aborts="gradients")


@pytest.mark.long
@pytest.mark.parametrize("point", ["sign@0", "opened@1", "bucket@1", "bucket@5", "averaged@5", "arrive@5"])
def test_the_others_survive_a_silent_death(ends_as_usual, point):
    ends_as_usual(3, [kill_at(point, rank=0)])


@pytest.mark.long
def test_the_others_survive_a_second_death_of_a_rank_while_it_gets_the_state(ends_as_usual):
    ends_as_usual(3, [kill_at("bucket@5", rank=1), kill_at("received@6", rank=1)])


def test_a_loop_body_that_waits_for_the_whole_device_is_freed(ends_as_usual):
    ends_as_usual(3, [kill_at("bucket@5", rank=1)], synchronizes=True)


@pytest.mark.long
def test_stale_rows_are_no_sign_that_the_ranks_have_diverged(ends_as_usual):
    ends_as_usual(2, like={"norm": False}, aborts="gradients", compare_every=2)


def test_the_loop_body_never_sees_a_stale_sum(ends_as_usual):
    ends_as_usual(2, like={"aborts": "never"}, aborts="sum")


@pytest.mark.long
def test_a_rank_that_returns_over_gloo_has_a_late_buffer_and_a_kept_tensor_on_the_device(ends_as_usual):
    ends_as_usual(2, [kill_at("bucket@5", rank=1)], like={"backend": "gloo", "lazy": True})


@pytest.mark.long
def test_a_job_that_resumes_from_a_checkpoint_has_them_on_the_device(ends_as_usual, tmp_path):
    faults = [kill_at("applied@7", rank=0)]
    ends_as_usual(1, faults, like={"lazy": True}, checkpoint=tmp_path, every=2)


def test_a_body_that_has_averaged_stale_gradients_makes_no_update(ends_as_usual):
    ends_as_usual(2, like={"norm": False, "aborts": "never"}, aborts="early gradients")


@pytest.mark.long
def test_a_recording_in_which_the_crew_commits_and_the_update_does_not_count_is_accepted(crew, monkeypatch, tmp_path):
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path))
    crew(2, partial(train, norm=False, aborts="gradients"))
    files = read_folder(tmp_path)[0]
    events = [each for file in files for _, line in file.lines if line["t"] == "events" for each in line["events"]]
    assert "Reduced 0 1 VOTE" in events
    assert any(re.fullmatch(r"Decided \d+ 0-1 0 0 1 0 0 SETTLED", each) for each in events)
    assert check(files) == (UPDATES, 0, (), ())
