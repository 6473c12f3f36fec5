"""Who died, and why an update failed, as far as a recording tells: also without a supervisor."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.protocol.keys import REGISTER
from coxless_traces.cli.report_command import report
from coxless_traces.report.page import MOST_RANKS
from coxless_traces.report.run import facts, read_run
from coxless_traces.report.words import named
from tests.traces.report.small_run import BEGIN, MEMBERS, MS, record, small_run, write

LEFT = {"t": "left", "b": 140}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Rank 1 is killed after 41 ms, the others leave in the end, and no supervisor has recorded anything."""
    small_run(tmp_path)
    (tmp_path / "supervisor.9.1.jsonl").unlink()
    for rank in (0, 2):
        write(tmp_path / f"rank{rank}.{rank}.1.jsonl", dict(LEFT))
    return tmp_path


def marks(folder: Path, kind: str) -> list[tuple[int | None, str]]:
    return [(mark.rank, mark.text) for mark in read_run(folder).marks if mark.kind == kind]


@pytest.mark.parametrize("lost_host", [False, True])
def test_a_killed_rank_is_a_death_though_no_supervisor_saw_it(folder: Path, lost_host: bool) -> None:
    if lost_host:  # its supervisor died with it, and that of another host lives
        write(folder / "supervisor.8.1.jsonl", {"t": "event", "what": "started", "rank": 1, "pid": 1, "b": 0})
        write(folder / "supervisor.9.1.jsonl", {"t": "event", "what": "finished", "rank": 0, "pid": 0, "b": 150})
    run = read_run(folder)
    assert facts(run).endswith("1 update failed, 1 death")
    assert [(mark.rank, mark.at) for mark in run.marks if mark.kind == "death"] == [(1, BEGIN + 41 * MS)]
    assert [recovery.why for recovery in run.recoveries] == ["rank 1 died"]


def test_a_rank_that_wakes_up_again_has_not_died(folder: Path) -> None:
    write(folder / "rank1.1.1.jsonl", dict(LEFT))
    assert facts(read_run(folder)).endswith("0 deaths, 1 rank did not answer")


def test_a_process_that_is_replaced_before_anybody_misses_it_has_died(tmp_path: Path) -> None:
    for pid, k, at in ((1, 1, 0), (2, 2, 50)):
        register, members = record("9", k, k, (0,))
        decision = {"t": "decision", "record": register, "members": members, "me": str(MEMBERS[0])}
        write(tmp_path / f"rank0.{pid}.1.jsonl", {"t": "start", "rank": 0, "b": at}, decision)
    ((rank, text),) = marks(tmp_path, "death")
    assert (rank, text.endswith("a new process took its place.")) == (0, True)


def test_of_a_job_that_was_killed_as_a_whole_nobody_says_0_deaths(folder: Path) -> None:
    for path in folder.glob("rank*"):
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(lines[:3]))
    assert facts(read_run(folder)).endswith("0 updates failed, 3 ranks killed or still running")


def failing(folder: Path, votes: str, reasons: dict[int, str], run: int = 1) -> None:
    """Three ranks vote so on iteration 1, whose update does not count."""
    for rank, flag in enumerate(votes):
        lines = [{"t": "start", "rank": rank, "b": 0}]
        for k in (1, 2):
            register, members = record(str(run), k, k, (0, 1, 2), committed=False)
            lines.append(
                {"t": "op", "s": "read_register", "a": [REGISTER], "r": register, "b": 10 * k, "e": 10 * k + 1}
            )
            lines.append({"t": "decision", "record": register, "members": members, "me": str(MEMBERS[rank])})
            lines.append({"t": "vote", "k": k, "flag": flag if k == 1 else "o"})
        write(folder / f"rank{rank}.{rank}.{run}.jsonl", *lines, later=1000 * run)
    for rank, reason in reasons.items():
        failed = {"t": "failed", "k": 1, "reason": reason, "b": 15, "e": 16}
        write(folder / f"training{rank}.{rank}.{run}.jsonl", failed, later=1000 * run)


@pytest.mark.parametrize(
    ("votes", "reasons", "rank", "why"),
    [
        ("ofo", {}, 1, "rank 1 voted against it"),
        ("foj", {}, None, "ranks 0, 2 voted against it"),
        ("ooo", {}, None, "no recorded rank voted against it"),
        (
            "fff",
            {0: "closed by peer [::1]:5036.", 1: "timed out", 2: "the loop body raised größe\x1b\nmore"},
            2,
            r"it failed on rank 2 (the loop body raised größe\x1b); it failed on rank 0 (closed by peer); "
            "it failed on rank 1 (timed out)",
        ),
        (
            "fff",
            {0: "closed by peer [::1]:5036.", 1: "timed out", 2: "closed by peer [::1]:7."},
            None,
            "it failed on rank 1 (timed out); it failed on ranks 0, 2 (closed by peer)",
        ),
    ],
)
def test_a_failed_update_names_the_rank_and_the_reason(tmp_path: Path, votes, reasons, rank, why) -> None:
    failing(tmp_path, votes, reasons)
    assert marks(tmp_path, "failed") == [(rank, f"The update of iteration 1 does not count: {why}.")]
    assert read_run(tmp_path).recoveries[0].why == "an update failed" + ("" if rank is None else f" on rank {rank}")


def test_two_runs_with_the_same_process_ids_keep_their_own_reasons(tmp_path: Path) -> None:
    for run, reason in enumerate(("timed out", "out of memory"), start=1):
        failing(tmp_path, "ofo", {1: reason}, run)
    assert [text for _, text in marks(tmp_path, "failed")] == [
        f"The update of iteration 1 does not count: it failed on rank 1 ({reason})."
        for reason in ("timed out", "out of memory")
    ]


def test_many_ranks_take_few_words() -> None:
    assert named(set(range(128)) - {96}) == "ranks 0-95, 97-127"
    assert named(range(0, 128, 2)) == "ranks 0, 2, 4, 6, 8, 10, 12, 14 and 56 more"


def test_more_ranks_than_a_page_has_room_for_are_refused_unread(tmp_path: Path) -> None:
    for rank in range(MOST_RANKS + 1):
        (tmp_path / f"rank{rank}.1.1.jsonl").touch()
    result = CliRunner().invoke(report, [str(tmp_path), "-o", str(tmp_path / "report.html")])
    assert result.exit_code == 2
    assert "a page has room for 1024 ranks, and this recording has 1025: use --perfetto" in result.output
