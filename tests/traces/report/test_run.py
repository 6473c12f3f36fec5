"""What a report says about a run, on a recording that can be checked by hand."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless_traces.cli.report_command import report
from coxless_traces.report.faults import Faults
from coxless_traces.report.page import page
from coxless_traces.report.run import Run, facts, read_run, reason
from coxless_traces.report.turns import Decided, Iteration
from coxless_traces.report.waits import blame
from coxless_traces.validate.verdict import validate
from tests.traces.report.long_run import long_run
from tests.traces.report.small_run import BEGIN, MS, small_run, write


@pytest.fixture
def run(tmp_path: Path) -> Run:
    small_run(tmp_path)
    return read_run(tmp_path)


def test_the_last_rank_is_the_one_that_the_others_wait_for(run: Run) -> None:
    slow, gone = run.waits[:2]
    assert (slow.iteration.number, slow.rank, slow.waited / MS, slow.absent) == (1, 1, 40 - (10 + 12) / 2, False)
    assert (gone.iteration.number, gone.rank, gone.waited / MS, gone.absent) == (2, 1, 90 - (51 + 55) / 2, True)
    assert reason(run) == (
        "1 fault cost 49 ms, 38 % of the training: rank 1 died. "
        "The others went on short-handed for 40 ms, 31 % of the training. "
        "Rank 1 was slow: the others waited for it 29 ms, 22 % of the training."
    )


def test_the_rank_that_is_last_in_a_recovery_is_not_slow(tmp_path: Path) -> None:
    small_run(tmp_path)
    for rank, ready in ((0, 119), (2, 105)):
        write(tmp_path / f"training{rank}.{rank}.2.jsonl", {"t": "averaged", "k": 3, "b": ready, "e": 120})
    run = read_run(tmp_path)
    assert (run.waits[-1].rank, run.waits[-1].waited / MS) == (0, 14)
    assert [each.slow for each in run.blame if each.rank == 0] == [0]


def test_a_rank_that_is_dropped_and_later_killed_by_its_launcher_is_one_fault(tmp_path: Path) -> None:
    small_run(tmp_path)
    path = tmp_path / "supervisor.9.1.jsonl"
    exited = json.loads(path.read_text())
    path.unlink()
    write(path, exited | {"what": "hung", "b": 125}, exited | {"n": 1, "b": 126})
    assert reason(read_run(tmp_path)).startswith("1 fault cost 49 ms, 38 % of the training: rank 1 did not answer. ")


def test_the_report_says_when_a_rank_was_slow(run: Run) -> None:
    minute = 60 * 10**9
    epoch = run.decided.epochs[run.waits[0].iteration]
    waits = [run.waits[0]._replace(waited=minute // 2, until=BEGIN + (20 + at) * minute) for at in range(10)]
    decided = Decided(epochs={waits[0].iteration: epoch}, times={Iteration("9", n): n * minute for n in range(61)})
    night = replace(run, waits=waits, blame=blame(waits, [0, 1]), decided=decided, ended=run.began + 60 * minute)
    assert reason(replace(night, faults=Faults())) == (
        "Rank 1 was slow: the others waited for it 5 min 0 s, 8 % of the training, mostly between 20:00 and 29:00."
    )


def test_a_recovery_is_split_into_its_parts(run: Run) -> None:
    (recovery,) = run.recoveries
    assert (recovery.iteration.number, recovery.why, recovery.ranks) == (3, "rank 1 died", (0, 2))
    assert [(part.name, (part.began - BEGIN) / MS, (part.ended - BEGIN) / MS) for part in recovery.parts] == [
        ("detection", 60, 85),
        ("agreement", 85, 90),
        ("group", 90, 105),
        ("update", 105, 130),
    ]


def test_a_death_and_a_failed_update_are_marked(run: Run) -> None:
    assert [((mark.at - BEGIN) / MS, mark.text) for mark in run.marks] == [
        (60, "Rank 1 ended by SIGKILL."),
        (90, "The update of iteration 2 does not count: rank 1 was gone; it failed on ranks 0, 2 (rank 1 is gone)."),
    ]


def test_a_rank_that_did_not_die_did_not_answer(tmp_path: Path) -> None:
    small_run(tmp_path)
    (tmp_path / "supervisor.9.1.jsonl").unlink()
    write(tmp_path / "supervisor.9.1.jsonl", {"t": "event", "what": "started", "rank": 1, "pid": 1, "b": 0})
    write(tmp_path / "supervisor.9.1.jsonl", {"t": "event", "what": "marked_dead", "rank": 0, "pid": 0, "b": 200})
    (mark,) = [mark for mark in read_run(tmp_path).marks if mark.kind != "failed"]
    assert (mark.kind, mark.text) == ("silence", "Rank 1 did not answer: the others went on without it.")


def test_a_rank_that_froze_after_its_own_part_is_the_one_that_was_gone(tmp_path: Path) -> None:
    small_run(tmp_path)
    write(tmp_path / "training1.1.1.jsonl", {"t": "failed", "k": 2, "reason": "was left out", "b": 52, "e": 9000})
    wait = read_run(tmp_path).waits[1]
    assert (wait.iteration.number, wait.rank, wait.waited / MS, wait.absent) == (2, 1, 90 - (51 + 55) / 2, True)


def test_the_same_rank_was_slow_if_another_machine_has_another_clock(tmp_path):
    small_run(tmp_path)
    before = read_run(tmp_path)
    for path in tmp_path.glob("*2.*.*.jsonl"):
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        moved = [{name: value + 10**15 if name in "be" else value for name, value in line.items()} for line in lines]
        path.write_text("".join(json.dumps(line) + "\n" for line in moved))
    after = read_run(tmp_path)
    assert (before.estimated, after.estimated) == (False, True)
    assert [wait.rank for wait in after.waits] == [wait.rank for wait in before.waits]
    assert after.ended - after.began == pytest.approx(before.ended - before.began, abs=2 * MS)


def test_damaged_lines_are_left_out(tmp_path: Path) -> None:
    small_run(tmp_path)
    whole = read_run(tmp_path)
    path = tmp_path / "rank0.0.1.jsonl"
    damage = ['{"n":6,"t":"fast","r":7,"b":1,"e":2}', '{"n":7,"t":["op"],"b":"1"}', "[1]", '{"n":8,"t":"op"', "\x00"]
    path.write_text(path.read_text() + "\n".join(damage))
    assert read_run(tmp_path).waits == whole.waits


def test_a_folder_without_recordings_is_refused(tmp_path: Path) -> None:
    result = CliRunner().invoke(report, [str(tmp_path), "-o", str(tmp_path / "report.html")])
    assert result.exit_code == 2
    assert "has no recordings: run the job with COXLESS_TRACE=FOLDER" in " ".join(result.output.split())


def test_the_validator_leaves_the_steps_of_the_training_alone(tmp_path: Path) -> None:
    small_run(tmp_path)
    assert not [flaw for flaw in validate(tmp_path).flaws if "training" in flaw.file]


def test_two_runs_in_one_folder_are_kept_apart(tmp_path: Path) -> None:
    small_run(tmp_path)
    small_run(tmp_path, pid=100, generation="8", later=1000)
    run = read_run(tmp_path)
    assert [((wait.until - BEGIN) // MS, wait.rank) for wait in run.waits if wait.iteration.number == 1] == [
        (40, 1),
        (1040, 1),
    ]
    assert len(run.recoveries) == 2
    assert facts(run).startswith("2 runs, 3 ranks, 8 iterations")


@pytest.mark.slow
def test_the_page_of_a_long_recording_can_be_sent(tmp_path: Path) -> None:
    lines = long_run(tmp_path / "run", 1500)
    assert len(page(tmp_path / "run", read_run(tmp_path / "run"), quick=True)) < 100 * lines, "200,000 lines: 20 MB"


def test_a_store_that_most_ranks_could_not_reach_is_named_first(tmp_path):
    small_run(tmp_path)
    assert "store" not in reason(read_run(tmp_path))
    for path in tmp_path.glob("rank*"):
        number = len(path.read_text().splitlines())
        with path.open("a") as file:
            file.write(json.dumps({"n": number, "t": "broken", "b": 10**10, "e": 12 * 10**9}) + "\n")
    assert reason(read_run(tmp_path)).startswith("The ranks could not reach the store for 2.0 s")
