"""The supervisor's recording is read, and compared with what the ranks recorded."""

import json
import sys
from pathlib import Path

import pytest

from coxless.launcher.supervisor import Event, Kind, Supervisor, backoff
from coxless_traces.recordings.files import RecordedLines, read_folder
from coxless_traces.recordings.ranks import FOREVER, Item, Recording
from coxless_traces.recordings.supervisors import contradictions, missing_recordings, supervisors_of
from coxless_traces.validate.verdict import validate

NAME = "supervisor.1.1.jsonl"


def read_supervisors(folder):
    return supervisors_of(read_folder(folder)[0])


def files(*pids):
    return [RecordedLines(f"rank0.{pid}.1.jsonl", "rank", 0, pid, []) for pid in pids]


def written(folder: Path, *events: dict[str, object]) -> Path:
    usual = {"t": "event", "rank": 0, "pid": 7, "code": None, "detail": ""}
    lines = [json.dumps({"n": n, **usual, "b": 10 * n, **event}) for n, event in enumerate(events)]
    (folder / NAME).write_text("".join(line + "\n" for line in lines))
    return folder


def recording(end: int, pid: int = 7, members: tuple[str, ...] = ("0.1-ab",)) -> Recording:
    item = Item(f"rank0.{pid}.1.jsonl", 2, "op", "arrive", ("read", ("register",)), None, end, end)
    return Recording(item.file, 0, pid, 1, 1, 0, (item,), (), members)


EVENTS: tuple[dict[str, object], ...] = (
    {"what": "started"},
    {"what": "exited", "signal": 9},
    {"what": "marked_dead", "detail": "0.1-ab"},
    {"what": "restarted", "pid": 8},
    {"what": "exited", "pid": 8, "code": 0},
)


@pytest.mark.slow
def test_a_supervisor_records_the_processes_that_it_sees(tmp_path: Path) -> None:
    supervisor = Supervisor(
        [sys.executable, "-c", "raise SystemExit(3)"],
        ranks=2,
        restart=backoff(0),
        environment={"COXLESS_TRACE": str(tmp_path)},
    )
    assert supervisor.run() == 1
    log = read_supervisors(tmp_path)
    assert not log.flaws
    assert [(process.rank, process.code) for process in log.processes] == [(0, 3), (1, 3)]
    assert all(process.begin < process.seen_dead < FOREVER for process in log.processes)


def test_a_plausible_recording_has_no_flaw(tmp_path: Path) -> None:
    log = read_supervisors(written(tmp_path, *EVENTS))
    recordings = [recording(9), recording(35, pid=8, members=("0.2-cd",))]
    assert not log.flaws
    assert not list(contradictions(log, recordings))
    assert [process.seen_dead for process in map(log.process_of, recordings) if process is not None] == [10, 40]


def test_a_process_that_has_the_number_of_an_earlier_one_is_another_one(tmp_path: Path) -> None:
    """In a long run the system gives out a process id again."""
    log = read_supervisors(written(tmp_path, *EVENTS[:3], {"what": "restarted"}, {"what": "exited", "code": 0}))
    both = [recording(9), recording(35, members=("0.2-cd",))._replace(begin=31)]
    assert [process.seen_dead for process in map(log.process_of, both) if process is not None] == [10, 40]
    assert not list(contradictions(log, both))
    assert not list(missing_recordings(log, files(7, 7)))
    (flaw,) = missing_recordings(log, files(7))
    assert "ended well, and its recording is missing" in flaw.what


def test_what_a_process_did_after_it_was_seen_dead_is_told(tmp_path: Path) -> None:
    log = read_supervisors(written(tmp_path, *EVENTS))
    (flaw,) = contradictions(log, [recording(11), recording(35, pid=8, members=("0.2-cd",))])
    assert (flaw.file, flaw.line) == ("rank0.7.1.jsonl", 2)
    assert "was seen dead before" in flaw.what


def test_a_member_that_lives_is_not_marked_dead(tmp_path: Path) -> None:
    log = read_supervisors(
        written(tmp_path, *EVENTS[:2], {"what": "restarted", "pid": 8}, {**EVENTS[2], "detail": "0.2-cd"})
    )
    (flaw,) = contradictions(log, [recording(9), recording(35, pid=8, members=("0.2-cd",))])
    assert "0.2-cd is marked dead, and its process was not seen to end" in flaw.what


def test_the_missing_recording_of_a_process_that_ended_well_is_told(tmp_path: Path) -> None:
    (flaw,) = missing_recordings(read_supervisors(written(tmp_path, *EVENTS)), files(7))
    assert "process 8 of rank 0 ended well, and its recording is missing" in flaw.what


def test_no_line_is_skipped(tmp_path: Path) -> None:
    folder = written(tmp_path, {"what": "vanished"}, {"t": "guess"}, {"what": "exited"}, {"what": "marked_dead"})
    assert [flaw.line for flaw in read_supervisors(folder).flaws] == [1, 2, 3, 4]


WITHOUT_RANK_2 = """
import os, sys
from datetime import timedelta
import coxless
if os.environ["RANK"] == "2":
    sys.exit({code})
with coxless.join_from_env(join_timeout=timedelta(minutes=10), timeout=timedelta(minutes=1)) as crew:
    for iteration in crew.iterations(until=3):
        assert iteration.world_size == 2
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("code", [0, 3])
def test_the_others_do_not_wait_out_the_join_timeout_for_a_rank_that_ended_for_good(tmp_path: Path, code: int) -> None:
    """The supervisor knows that the rank will not come. In the model, the join timeout passes early."""
    command = [sys.executable, "-c", WITHOUT_RANK_2.format(code=code)]
    events: list[Event] = []
    environment = {"COXLESS_TRACE": str(tmp_path)}
    assert Supervisor(command, ranks=3, restart=backoff(0), environment=environment, on_event=events.append).run() == (
        code != 0
    )
    assert {event.rank for event in events if event.kind is Kind.FINISHED} == ({0, 1, 2} if code == 0 else {0, 1})
    verdict = validate(tmp_path)
    assert verdict.word == "admitted", verdict
