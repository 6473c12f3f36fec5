"""`coxless simulate`, when a seed fails: the commands that it prints work."""

import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless_traces.cli import simulate_command
from coxless_traces.simulation import campaign
from coxless_traces.simulation.run import Outcome
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup
from tests.traces.report.small_run import small_run


def failing(task: Task, folder: Path | None = None) -> Outcome:
    """Stands in for a seed that fails, and records something."""
    if folder is not None:
        small_run(folder)
    return Outcome(task.seed, wrong=["S2: an iteration was skipped"])


def sweep(tasks: Sequence[Task], *, workers: int) -> Iterator[tuple[Task, Outcome]]:
    return ((task, failing(task)) for task in tasks)


def test_the_page_of_a_failing_seed_is_one_command_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Task, "run", failing)
    monkeypatch.setattr(simulate_command, "sweep", sweep)
    out = tmp_path / "the seeds"
    result = CliRunner().invoke(main, ["simulate", "--seeds", "1", "--minutes", "1", "--out", str(out)])
    assert result.exit_code == 1, result.output
    shown = re.search("a picture: +coxless (.*)", result.output)
    assert shown
    drawn = CliRunner().invoke(main, shlex.split(shown[1]))
    assert drawn.exit_code == 0, drawn.output
    assert (out / "seed-1" / "report.html").is_file()


def test_a_file_in_the_way_of_the_recording_gives_one_error(tmp_path, monkeypatch):
    monkeypatch.setattr(simulate_command, "sweep", sweep)
    monkeypatch.chdir(tmp_path)
    Path("out").touch()
    result = CliRunner().invoke(main, ["simulate", "--seeds", "1"])
    assert (result.exit_code, type(result.exception)) == (1, SystemExit)
    assert result.output.endswith(
        "Error: the recording of seed 1 cannot be saved in out/simulate (Not a directory): "
        "name another folder with --out\n"
    )


def test_a_campaign_counts_the_faults_and_names_the_seed_that_fails(tmp_path, monkeypatch):
    def run(task):
        return Outcome(task.seed, faults={"kill": 2}, wrong=["S2"] if task.setup == Setup(4, hosts=2) else [])

    monkeypatch.setattr(Task, "run", run)
    result = CliRunner().invoke(campaign.main, ["--minutes", "0", "--seed", "5", "--out", str(tmp_path)])
    assert result.exit_code == 1
    assert "coxless simulate --seed 5 --seeds 1 --minutes 5 --ranks 4 --hosts 2: S2" in result.output
    text = (tmp_path / "simulation.md").read_text()
    assert f"`kill` {2 * len(campaign.all_series())}, `die` 0" in text
    assert "| seeds with a violation | 1 |" in text
