"""The folder of a sharded job is read as it is: two replicas of two ranks, 30 updates, and a kill of rank 3."""

import json
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless_traces.cli.report_command import report
from coxless_traces.cli.validate_command import validate
from coxless_traces.report.run import facts, read_run, reason

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.unpack_archive(Path(__file__).with_name("sharded_recording.tar.xz"), tmp_path / "run")
    return tmp_path / "run"


def test_the_report_counts_the_replicas_and_the_updates_of_the_job(folder: Path) -> None:
    run = read_run(folder)
    assert facts(run) == "4 ranks in 2 replicas, 34 iterations with 30 updates, 83.7 s, 1 update failed, 1 death"
    assert reason(run).startswith("1 fault cost 1.") and "of the training: replica 1 died." in reason(run)
    assert run.marks[0].text == "Replica 1: its rank 3 ended by SIGKILL."
    assert (run.gaps, run.limits) == ((), ())


def test_the_page_and_the_trace_have_a_lane_for_each_replica(folder: Path, tmp_path: Path) -> None:
    page, trace = tmp_path / "report.html", tmp_path / "trace.json"
    assert (
        CliRunner().invoke(report, [str(folder), "--quick", "-o", str(page), "--perfetto", str(trace)]).exit_code == 0
    )
    events = json.loads(trace.read_text())["traceEvents"]
    lanes = {each["args"]["name"].partition(",")[0] for each in events if each["name"] == "process_name"}
    assert lanes == {"crew", "replica 0", "replica 1"}


def test_the_files_of_a_replica_that_are_missing_are_named(folder: Path) -> None:
    for path in folder.glob("hosts/rank1.*"):
        path.unlink()
    assert reason(read_run(folder)).startswith("The recording is incomplete: no recording of replica 1")


def test_the_validator_judges_the_protocol_between_the_replicas_and_within_each(folder: Path) -> None:
    done = CliRunner().invoke(validate, [str(folder)])
    titles = [line.partition(", from ")[0] for line in done.stdout.splitlines() if ", from " in line]
    assert titles == ["between replicas 0, 1, of 2 ranks each", "within replica 0", "within replica 1"]
    assert done.exit_code == 0 and "cut off" not in done.stdout and done.stdout.count("training not checked") == 1


def test_a_wrong_line_between_the_replicas_is_rejected(folder: Path) -> None:
    (path,) = folder.glob("hosts/rank0.*")
    path.write_text(path.read_text().replace('"flag":"f"', '"flag":"o"'))
    assert CliRunner().invoke(validate, [str(folder)]).exit_code == 1
