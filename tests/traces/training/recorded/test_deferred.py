"""A recording of deferred parameters is accepted, and one in which the joiner votes without them is not."""

import copy
from functools import partial

import pytest
from click.testing import CliRunner

from coxless_traces.cli.validate_command import validate
from coxless_traces.recordings.files import read_folder
from coxless_traces.testkit import kill_at
from tests.impl.training.elastic.driver import large
from tests.traces.training.recorded.jobs import check

pytestmark = [pytest.mark.processes, pytest.mark.long]


@pytest.fixture
def record(crew, tmp_path, monkeypatch):
    def run(resume):
        monkeypatch.setenv("COXLESS_TRACE", str(tmp_path / "recording"))
        monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
        crew(2, partial(large.run, resume), kill_at("place.step@2", 1), cwd=tmp_path)
        return read_folder(tmp_path / "recording")[0]

    return run


def lines(files):
    return [line for file in files for _, line in file.lines if line["t"] == "events"]


def test_a_deferral_is_accepted_and_no_vote_before_the_parameters(record, tmp_path):
    files = record(large.load)
    assert check(files) == (large.STEPS + 1, 0, (), ())
    said = CliRunner().invoke(validate, [str(tmp_path / "recording")]).stdout
    assert f"{large.STEPS + 1} savepoints are recorded" in said, "the script makes fewer updates"
    assert "training not checked" not in said
    assert sum(line["events"].count("Filled 2 COMPUTE") for line in lines(files)) == 2
    for line in lines(changed := copy.deepcopy(files)):
        line["events"] = [each for each in line["events"] if not each.startswith("Filled")]
    assert "it votes before the deferred parameters have come" in str(check(changed))


def test_a_deferral_that_fails_after_it_has_torn_the_joiner_is_accepted(record):
    files = record(large.writes_in_between)
    assert check(files) == (large.STEPS + 1, 0, (), ())
    assert any("Loading COMPUTE" in line["events"] for line in lines(files))
