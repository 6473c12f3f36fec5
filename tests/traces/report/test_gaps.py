"""What the report and the validator say of a recording that lacks a part."""

import json
import shutil

import pytest
from click.testing import CliRunner

from coxless_traces.cli.report_command import report
from coxless_traces.cli.validate_command import validate
from coxless_traces.report.run import facts, read_run, reason
from tests.conformance.data_parallel.recorded.jobs import record, troubled
from tests.traces.report.small_run import small_run, write


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """Rank 1 dies at position 4 of 6, and comes back."""
    folder = tmp_path_factory.mktemp("whole")
    record(folder, troubled)
    return folder


@pytest.fixture
def folder(whole, tmp_path):
    return shutil.copytree(whole, tmp_path / "run")


def first(folder, pattern):
    """The earliest of these files. The ranks were threads, so the names differ only in the time."""
    return min(folder.glob(pattern), key=lambda path: int(path.name.split(".")[2]))


def remove(folder, pattern):
    for path in folder.glob(pattern):
        path.unlink()


def cut(path, lines):
    path.write_text("".join(path.read_text().splitlines(keepends=True)[:lines]))


def cut_after_the_founding(path):
    cut(path, 1 + next(n for n, line in enumerate(path.read_text().splitlines()) if '"decision"' in line))


def spoil(path):
    path.write_text(path.read_text() + "?\n")


def headline(folder):
    done = CliRunner().invoke(report, [str(folder), "--quick", "-o", str(folder / "page.html")])
    assert done.exit_code == 0, done.output
    return done.stdout.splitlines()[0]


def unchecked(folder):
    lines = CliRunner().invoke(validate, [str(folder)]).stdout.splitlines()
    said = [line.removeprefix("training not checked: ") for line in lines if line.startswith("training not checked")]
    assert said == json.loads(CliRunner().invoke(validate, [str(folder), "--json"]).stdout)["unchecked"]
    return said


@pytest.mark.slow
def test_a_killed_process_leaves_no_gap(folder):
    assert (read_run(folder).gaps, unchecked(folder)) == ((), [])


GAPS = {
    "no recording of rank 0": lambda folder: remove(folder, "rank0.*"),
    "no recording of rank 1": lambda folder: [cut(path, 0) for path in folder.glob("rank1.*")],
    "no recording of one or more processes of rank 1": lambda folder: first(folder, "rank1.*").unlink(),
    "no lines of rank 0 from iteration 2 on": lambda folder: cut_after_the_founding(first(folder, "rank0.*")),
    "a missing or short training file of rank 0": lambda folder: cut(first(folder, "training0.*"), 3),
    "a missing or short training file of rank 1": lambda folder: remove(folder, "training1.*"),
    "damage in rank0.": lambda folder: spoil(first(folder, "rank0.*")),
}


@pytest.mark.slow
@pytest.mark.parametrize("gap", GAPS)
def test_the_headline_begins_with_what_is_missing(folder, gap):
    GAPS[gap](folder)
    assert headline(folder).startswith(f"The recording is incomplete: {gap}")
    assert "for long" not in headline(folder)


@pytest.mark.slow
def test_a_rank_is_not_taken_for_gone_where_only_its_lines_are(folder):
    cut_after_the_founding(first(folder, "rank0.*"))
    assert not [wait for wait in read_run(folder).waits if (wait.rank, wait.absent, wait.iteration.number) == (0, 1, 2)]
    remove(folder, "rank0.*")
    assert facts(read_run(folder)).startswith("2 ranks (1 recorded), ")


@pytest.mark.slow
def test_the_validator_names_the_training_that_it_could_not_check(folder):
    cut(first(folder, "training0.*"), 3)
    first(folder, "training1.*").unlink()
    short, missing = unchecked(folder)
    assert short.endswith(f" of {first(folder, 'rank0.*').name}: its training file ends before them")
    assert missing.endswith(f" of {first(folder, 'rank1.*').name}: it has no training file with events")
    for path in folder.glob("training*"):
        cut(path, 0)
    assert unchecked(folder) == [
        "the training files have no events: they are cut off, or an earlier version wrote them"
    ]
    remove(folder, "training*")
    assert unchecked(folder)[0].startswith("there is no training file")
    assert CliRunner().invoke(validate, [str(folder)]).exit_code == 0


@pytest.mark.slow
def test_the_wait_for_a_restart_is_a_part_of_the_recovery(whole):
    run = read_run(whole)
    (came,) = [each for each in run.recoveries if each.why == "rank 1 came"]
    before = run.recoveries[run.recoveries.index(came) - 1]
    assert (before.parts[-1].name, before.parts[-1].ended) == ("restart", came.parts[0].began)


def test_the_report_says_which_kinds_of_files_it_had_to_do_without(tmp_path):
    small_run(tmp_path)
    write(tmp_path / "supervisor.8.1.jsonl", *({"t": "event", "what": "started", "rank": r, "b": 0} for r in (0, 2)))
    assert read_run(tmp_path).limits == ()
    write(tmp_path / "rank2.2.1.jsonl", {"t": "left", "b": 131})
    assert read_run(tmp_path).limits == (
        "The supervisor file for rank 2 ends early, so later restarts are not marked.",
    )
    remove(tmp_path, "[st]*")
    assert [limit.partition(", so")[0] for limit in read_run(tmp_path).limits] == [
        "There is no training file",
        "There is no supervisor file for ranks 0-2",
    ]


def test_a_death_is_in_the_headline_even_if_no_wait_for_it_is_recorded(tmp_path, monkeypatch):
    monkeypatch.setattr("coxless_traces.report.run.MUCH", 1)
    small_run(tmp_path)
    remove(tmp_path, "training*")
    assert reason(read_run(tmp_path)).startswith("1 fault cost 49 ms, 38 % of the training: rank 1 died.")


@pytest.mark.parametrize(("seen", "kinds"), [(110, ["death"]), (5000, ["silence", "death"])])
def test_a_kill_that_the_others_notice_before_the_supervisor_is_one_death(tmp_path, seen, kinds):
    small_run(tmp_path)  # the others go on without rank 1 at 90 ms
    path = tmp_path / "supervisor.9.1.jsonl"
    exited = json.loads(path.read_text())
    path.unlink()
    write(path, exited | {"what": "started", "b": 0}, exited | {"n": 1, "b": seen})
    run = read_run(tmp_path)
    assert not run.estimated
    assert [mark.kind for mark in run.marks if mark.kind != "failed"] == kinds
    assert run.recoveries[0].why == ("rank 1 died" if seen == 110 else "rank 1 was gone")
