"""`coxless report --perfetto`: a file that trace viewers can read."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from coxless_traces.cli.report_command import report
from coxless_traces.report.perfetto import trace_events
from coxless_traces.report.recoveries import Part
from coxless_traces.report.run import read_run
from tests.traces.report.small_run import MS, small_run


@pytest.fixture
def events(tmp_path: Path) -> list[dict[str, Any]]:
    small_run(tmp_path / "run")
    file = tmp_path / "run.json"
    result = CliRunner().invoke(report, [str(tmp_path / "run"), "--perfetto", str(file)])
    assert result.exit_code == 0, result.output
    events: list[dict[str, Any]] = json.loads(file.read_text())["traceEvents"]
    return events


def row(events: list[dict[str, Any]], process: str, thread: str) -> list[tuple[str, float, float]]:
    """The slices of a row: name, begin and end (ms)."""
    (pid,) = (each["pid"] for each in events if each["name"] == "process_name" and each["args"]["name"] == process)
    (tid,) = (
        each["tid"]
        for each in events
        if each["pid"] == pid and each["name"] == "thread_name" and each["args"]["name"] == thread
    )
    return [
        (each["name"], each["ts"] / 1000, (each["ts"] + each["dur"]) / 1000)
        for each in events
        if each["ph"] == "X" and (each["pid"], each["tid"]) == (pid, tid)
    ]


def test_each_process_has_its_iterations_and_operations(events: list[dict[str, Any]]) -> None:
    assert row(events, "rank 0, process 0", "iterations")[:4] == [
        ("iteration 1", 0, 41),
        ("its own part", 0, 10),
        ("waits for the others", 10, 41),
        ("iteration 2", 41, 90),
    ]
    assert row(events, "rank 0, process 0", "store operations") == [
        ("arrive", 10, 41),
        ("arrive", 80, 90),
        ("arrive", 120, 130),
    ]


def test_the_crew_shows_what_went_wrong_and_each_recovery(events: list[dict[str, Any]]) -> None:
    assert row(events, "crew", "recoveries") == [
        ("rank 1 died: iteration 3 begins with 2 ranks", 60, 130),
        ("detection", 60, 85),
        ("agreement", 85, 90),
        ("group", 90, 105),
        ("update", 105, 130),
    ]
    assert [(each["name"], each["ts"] / 1000) for each in events if each["ph"] == "i"] == [
        ("Rank 1 ended by SIGKILL.", 60),
        ("The update of iteration 2 does not count: rank 1 was gone; it failed on ranks 0, 2 (rank 1 is gone).", 90),
    ]


def overlapping(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The slices that lie neither beside another one of their row nor within it. A viewer drops them."""
    found = []
    within: dict[tuple[int, int], list[float]] = {}
    """The ends of the slices that are open, by row."""
    for each in sorted((each for each in events if each["ph"] == "X"), key=lambda each: (each["ts"], -each["dur"])):
        ends = within.setdefault((each["pid"], each["tid"]), [])
        while ends and ends[-1] <= each["ts"]:
            ends.pop()
        end = each["ts"] + each["dur"]
        if ends and end > ends[-1]:
            found.append(each)
        ends.append(end)
    assert len(within) > 3
    return found


def test_slices_of_a_row_lie_side_by_side_or_within_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where a time is no whole number of µs, as in every real recording."""
    for length in range(1_000_001, 1_000_500, 50):
        monkeypatch.setattr("tests.traces.report.small_run.MS", length)
        small_run(tmp_path / str(length))
        assert overlapping(trace_events(read_run(tmp_path / str(length)))["traceEvents"]) == []


def test_recoveries_at_the_same_time_have_rows_of_their_own(tmp_path: Path) -> None:
    small_run(tmp_path)
    run = read_run(tmp_path)
    (first,) = run.recoveries
    later = [first._replace(parts=tuple(Part(*_later(part, by)) for part in first.parts)) for by in (20, 40, 200)]
    events = trace_events(replace(run, recoveries=[first, *later]))["traceEvents"]
    assert overlapping(events) == []
    (pid,) = {each["pid"] for each in events if each["name"] == "detection"}
    rows = [each["tid"] for each in events if each["name"] == "detection"]
    assert len(set(rows)) == 3
    assert rows[3] == rows[0]
    named = {each["tid"] for each in events if each["name"] == "thread_name" and each["pid"] == pid}
    assert set(rows) <= named


def _later(part: Part, by: int) -> tuple[str, int, int]:
    return part.name, part.began + by * MS, part.ended + by * MS


def test_nothing_to_write_is_a_mistake(tmp_path: Path) -> None:
    small_run(tmp_path)
    result = CliRunner().invoke(report, [str(tmp_path)])
    assert result.exit_code == 2
    assert "--output FILE for a page, or --perfetto FILE" in " ".join(result.output.split())
