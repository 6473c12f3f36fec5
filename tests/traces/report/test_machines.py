"""What the report and the validator say of a job with savepoints on several machines."""

import json
import re

import pytest

from coxless_traces.recordings.files import read_folder
from coxless_traces.savepoints.recordings.jobs import jobs_in, wrong_resumes
from coxless_traces.validate.verdict import validate
from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401
from tests.traces.report.test_real_jobs import assert_fit_the_schema
from tests.traces.report.test_savepoints import reported, rows


def told(at, event, **fields):
    return at, {"t": "savepoints", "event": event, "rank": None, **fields}


def seen(at, what, rank):
    return at, {"t": "event", "what": what, "rank": rank, "pid": 9, "code": 0, "restarts": 0}


def start(at, plan, step, job="a"):
    return told(at, "job_starting", position=step, world_size=2, job=job, plan=plan)


def commit(at, step, pause=1.0):
    return told(at, "savepoint_committed", position=step, seconds=pause, size=1 << 20)


def loss(at, rank, step, savepoint):
    fault = told(at, "rank_failed", rank=rank, position=step, reason="was lost", savepoint=savepoint, age=5.0)
    return told(at, "machine_lost", host=f"host{rank}"), fault


def resume(at, step, repeated):
    return told(at, "savepoint_resumed", position=step, seconds=10.0, repeated=repeated)


def record(folder, *launchers):
    """Each launcher has a clock of its own, and the later ones show the earlier times."""
    for pid, lines in enumerate(launchers, start=1):
        timed = ({"e" if "event" in line else "b": (at + 9000 - 1000 * pid) * 10**9, **line} for at, line in lines)
        text = "".join(json.dumps({"n": n, **line}) + "\n" for n, line in enumerate(timed))
        (folder / f"supervisor.{pid}.1.jsonl").write_text(text)
    return folder


FIRST = [start(0, 1, 0), seen(0, "started", 0), commit(10, 10)]
SECOND = [start(0, 1, 0), seen(0, "started", 1), commit(10, 10, 2.0), *loss(17, 0, 15, 10), start(20, 3, 10)]
SECOND += [resume(25, 10, 5), commit(40, 25)]
THIRD = [start(20, 3, 10), seen(20, "started", 0), commit(40, 25), *loss(47, 1, 27, 25), start(50, 4, 25)]
THIRD += [resume(55, 25, 2), seen(100, "exited", 0)]


def test_each_event_counts_once_although_no_launcher_has_seen_the_whole_job(tmp_path):
    spare = [seen(0, "standby_ready", None), seen(100, "stopping", None)]
    sentence, page, _ = reported(record(tmp_path, FIRST, SECOND, THIRD, spare), tmp_path)
    assert sentence == (
        "2 faults: the savepoint was up to 5.0 s old, the ranks paused for 20.0 s (20.0 % of the run), and 7 steps "
        "were repeated. 2 savepoints paused the ranks for 3.0 s (3.0 % of the run).\n"
    )
    assert [row[:4] for row in rows(page, "savepoints")] == [
        ["0:10", "10", "2.0 s", "2.0 MiB"],
        ["0:40", "25", "1.0 s", "2.0 MiB"],
    ]
    assert rows(page, "machines")[3:] == [
        ["0:47", "the machine host1 is lost"],
        ["0:50", "start from step 25, with a world size of 2"],
    ]
    assert "3 launchers, 2 ranks" in page


def test_a_file_that_breaks_off_is_a_gap_unless_its_machine_was_lost(tmp_path):
    sentence = reported(record(tmp_path, FIRST, SECOND), tmp_path)[0]
    assert sentence.startswith("The recording is incomplete: supervisor.2.1.jsonl ends while its ranks run.")


def test_ranks_that_are_in_no_file_are_a_gap(tmp_path):
    assert "incomplete: the file of a launcher is missing." in reported(record(tmp_path, THIRD), tmp_path)[0]


def test_of_a_step_that_is_committed_twice_only_the_written_savepoint_is_on_disk(tmp_path):
    again = [told(12, "checkpoint_loaded", position=5), start(13, 3, 5), commit(20, 10)]
    page = reported(record(tmp_path, [*FIRST, *again, told(21, "checkpoint_saved", position=10)]), tmp_path)[1]
    results = [row[-1] for row in rows(page, "savepoints")]
    assert results == ["committed", "loaded from a checkpoint", "committed, and written to disk"]


def test_a_launcher_that_was_left_behind_adds_no_fault_and_no_pause(tmp_path):
    back = [*FIRST, loss(60, 0, 15, 10)[1], start(60, 5, 25), resume(65, 25, 0)]
    page = reported(record(tmp_path, back, [*SECOND, start(60, 5, 25)]), tmp_path)[1]
    assert rows(page, "faults") == [["0:17", "15", "10", "5.0 s", "10.0 s", "5", "not checked", "Rank 0 was lost"]]


@pytest.mark.parametrize(("job", "runs"), [("a", False), ("b", True)])
def test_launchers_without_a_common_start_follow_each_other(tmp_path, job, runs):
    page = reported(record(tmp_path, [start(0, 3, 10, job), commit(10, 20)], FIRST), tmp_path)[1]
    assert [row[:2] for row in rows(page, "savepoints")] == [["0:10", "10"], ["0:20", "20"]]
    assert ("2 runs" in page) == runs


@pytest.mark.parametrize(
    ("launchers", "flaw"),
    [
        ([FIRST, SECOND, THIRD], None),
        ([SECOND, [start(20, 3, 10), *loss(21, 1, 10, 10), start(22, 4, 10), resume(23, 10, 0)]], None),
        ([[*SECOND, told(45, "savepoint_lost", reason="with its mirror"), start(50, 4, 10)]], None),
        ([[*SECOND, start(50, 4, 10)]], "resume at step 10, and the last savepoint is that of step 25"),
        ([[*SECOND, start(50, 4, 26)]], "start from step 26, of which no launcher has a savepoint"),
        ([SECOND, [start(20, 3, 0)]], "start from step 10, and on another machine from 0"),
        ([SECOND, [*THIRD[:-2], resume(55, 10, 2)]], "resume at step 10, and the last savepoint is that of step 25"),
    ],
)
def test_all_machines_start_from_the_last_commit_unless_it_is_said_to_be_lost(tmp_path, launchers, flaw):
    files, flaws = read_folder(record(tmp_path, *launchers))
    flaws += wrong_resumes(jobs_in(files, flaws))
    assert [each.what for each in flaws] == ([f"the ranks {flaw}"] if flaw else [])


@pytest.mark.long
@pytest.mark.processes
def test_a_real_job_that_has_lost_a_machine_is_one_run_and_is_admitted(quick_processes, machines, tmp_path):  # noqa: F811
    folder, flags = tmp_path / "recording", "--nnodes 2 --savepoint-every 2"
    launch = machines.job("layouts.py", flags, LAYOUT="ddp", FAULTS="lose:0:7,kill:1:11", COXLESS_TRACE=str(folder))
    gone, survivor = launch(0), launch(1)
    gone.wait()
    machines.finish(survivor, launch(0))

    sentence, page, _ = reported(folder, tmp_path)
    assert sentence.startswith("2 faults: ") and "3 launchers, 2 ranks" in page and "admitted by the validator" in page
    lost, killed = (row[-1] for row in rows(page, "faults"))
    assert lost.startswith("Rank 0 was lost with machine 0")
    assert killed.startswith("Rank 1 was ended by SIGKILL. The resume is exact: its first step has the same ")
    committed = [int(row[1]) for row in rows(page, "savepoints") if row[-1] == "committed"]
    assert committed == survivor.told("savepoint_committed", "position")
    assert_fit_the_schema([*read_folder(folder)[0], *read_folder(folder / "hosts")[0]])
    for path in folder.glob("supervisor*"):
        path.write_text(re.sub(r'((job_starting|savepoint_resumed).*"position":)\d+', r"\g<1>0", path.read_text()))
    assert validate(folder).word == "rejected"
