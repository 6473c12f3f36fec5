"""Recordings of elastic functions with deferred parameters, made by release 5e4cb2d, are still judged."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless_traces.cli.validate_command import validate
from coxless_traces.recordings.files import read_folder
from tests.conformance.data_parallel.recorded.jobs import check
from tests.releases import unpack

SAVEPOINTS = 5


@pytest.fixture
def recordings(tmp_path):
    """Rank 1 is killed at position 2. In "filled" it gets its parameters; in "torn" that first fails half-way."""
    unpack(Path(__file__).with_name("deferrals.tar.xz"), tmp_path)
    return tmp_path


def lines(files):
    return [line for file in files for _, line in file.lines if line["t"] == "events"]


@pytest.mark.parametrize(("name", "event"), [("filled", "Filled 2 COMPUTE"), ("torn", "Loading COMPUTE")])
def test_a_deferral_is_accepted(recordings, name, event):
    files = read_folder(recordings / name)[0]
    assert any(event in line["events"] for line in lines(files))
    assert check(files) == (SAVEPOINTS, 0, (), ())
    said = CliRunner().invoke(validate, [str(recordings / name)])
    assert (said.exit_code, f"recorded {SAVEPOINTS} savepoints" in said.stdout) == (0, True)
    assert "training not checked" not in said.stdout


@pytest.mark.parametrize(
    ("left_out", "told"),
    [("Filled", "it votes before the deferred parameters have come"), ("Deferred", "that were not deferred")],
)
def test_half_a_deferral_is_rejected(recordings, left_out, told):
    for line in lines(files := read_folder(recordings / "filled")[0]):
        line["events"] = [each for each in line["events"] if not each.startswith(left_out)]
    assert told in str(check(files))
