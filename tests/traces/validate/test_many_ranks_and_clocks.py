"""Real runs of many ranks get a verdict, whatever the clocks of their machines say."""

import json
import random
import subprocess
import sys
from itertools import takewhile

import pytest
from bench.recorded import with_other_clocks
from click.testing import CliRunner

from coxless.protocol import keys
from coxless_traces.cli import progress
from coxless_traces.cli.validate_command import validate as command
from coxless_traces.recordings.clocks import aligned, one_clock
from coxless_traces.recordings.files import read_folder
from coxless_traces.report.run import read_run
from coxless_traces.validate import verdict as verdicts
from coxless_traces.validate.mutation import mutation_table, try_mutations
from coxless_traces.validate.verdict import validate
from tests.traces.validate.conftest import crowd

pytestmark = pytest.mark.long


def rewritten(source, target, change):
    """A copy in which `change(name, line)` stands for each line. None drops it."""
    target.mkdir()
    for file in read_folder(source)[0]:
        lines = filter(None, (change(file.name, line) for _, line in file.lines))
        (target / file.name).write_text("".join(json.dumps(line | {"n": n}) + "\n" for n, line in enumerate(lines)))
    return target


def test_sixteen_ranks_with_a_failed_vote_and_a_kill_are_admitted_almost_without_a_step_back(sixteen):
    lines = [line for file in read_folder(sixteen)[0] for _, line in file.lines]
    assert any(line.get("flag") == "f" for line in lines)
    assert sum(line["t"] == "start" for line in lines) == 17
    verdict = validate(sixteen)
    assert (verdict.word, verdict.one_clock, verdict.explained) == ("admitted", True, verdict.lines)
    assert verdict.steps_back < verdict.lines / 2


@pytest.mark.parametrize(("offset", "drift"), [(0, 1e-2), (0.5, 0), (1e6, 0.2)])
def test_so_they_are_with_offset_and_drifting_clocks(sixteen, tmp_path, offset, drift):
    verdict = validate(with_other_clocks(sixteen, tmp_path / "moved", 1, offset=offset, drift=drift))
    assert (verdict.word, verdict.one_clock, verdict.explained) == ("admitted", False, validate(sixteen).lines)


def test_a_verdict_does_not_rest_on_the_estimated_times(sixteen, tmp_path, monkeypatch):
    monkeypatch.setattr(verdicts, "aligned", lambda run: run)
    assert validate(with_other_clocks(sixteen, tmp_path / "moved", 2)).word == "admitted"


def test_clocks_that_have_other_names_are_not_compared(sixteen, tmp_path):
    def renamed(name, line):
        return line | {"clock": "another"} if name.startswith("rank3.") and "clock" in line else line

    assert not one_clock(read_folder(rewritten(sixteen, tmp_path / "renamed", renamed))[0])


def test_fitted_clocks_put_each_line_near_its_true_time(sixteen, tmp_path):
    true = read_folder(sixteen)[0]
    fitted = aligned(read_folder(with_other_clocks(sixteen, tmp_path / "moved", 3))[0])
    errors = sorted(
        after["b"] - before["b"]
        for one, other in zip(true, fitted, strict=True)
        for (_, before), (_, after) in zip(one.lines, other.lines, strict=True)
        if "b" in before
    )
    run = read_run(sixteen)
    assert errors[-1] - errors[0] < (run.ended - run.began) / 2, "they were up to eleven days apart"
    moved = read_run(tmp_path / "moved")
    assert (moved.decided.in_order, moved.decided.failed) == (run.decided.in_order, run.decided.failed)


@pytest.mark.parametrize("clocks", [False, True])
def test_a_reply_that_fits_no_order_is_found_although_each_process_follows_the_model(sixteen, tmp_path, clocks):
    """A look at the founding, which changes nothing, shows a signature that nobody has appended."""

    def forged(name, line):
        if line.get("a") == [keys.arrived(0)] and line.get("o") == "Read" and line["r"].count(",") < 16 and not changed:
            changed.append(name)
            first, _, rest = line["r"].partition(",")
            return line | {"r": f"{first},{first.replace('.j', '.f')},{rest}"}
        return line

    changed = []
    folder = rewritten(sixteen, tmp_path / "changed", forged)
    verdict = validate(with_other_clocks(folder, tmp_path / "moved", 4) if clocks else folder)
    assert verdict.word == ("rejected" if clocks else "the store's fault")
    assert (verdict.unexplained if clocks else verdict.faults[0]).file == changed[0]


def test_the_files_of_one_machine_alone_are_no_disagreement(sixteen, tmp_path):
    folder = rewritten(sixteen, tmp_path / "half", lambda _, line: line)
    for path in folder.glob("rank1?.*"):
        path.unlink()
    verdict = validate(folder)
    assert verdict.word == "undetermined"
    assert "rank 10, 11, 12, 13, 14, 15 took part and has no recording" in verdict.why


def test_long_work_shows_its_progress_beside_the_json(sixteen, monkeypatch):
    monkeypatch.setattr(progress, "QUIET", 0)
    done = CliRunner().invoke(command, [str(sixteen), "--json"])
    assert json.loads(done.stdout)["verdict"] == "admitted"
    assert {"reading: 0 %", "finding the order: 50 %"} <= set(done.stderr.splitlines())


@pytest.mark.parametrize("clocks", [False, True])
def test_changed_recordings_of_many_ranks_get_a_verdict_too(sixteen, tmp_path, clocks, monkeypatch):
    # These files are whole. With no supervisor's log to say so, a change near the kill looks like a file cut short.
    monkeypatch.setattr(verdicts, "cut_short", lambda run, troubles: set())
    found = list(try_mutations(with_other_clocks(sixteen, tmp_path / "moved", 5) if clocks else sixteen, 3))
    told = mutation_table(found)
    assert all(trial.verdict in ("rejected", "the store's fault") or trial.reason for trial in found), told
    assert sum(trial.verdict == "admitted" for trial in found) <= len(found) / 4, told


def test_48_ranks_with_kills_cuts_and_a_store_loss_are_admitted(tmp_path):
    folder = crowd(tmp_path / "run", seed=5, ranks=48, iterations=12, kills=2, losses=1, cuts=0.01)
    assert validate(folder).word == "admitted"
    assert validate(with_other_clocks(folder, tmp_path / "moved", 6)).word == "admitted"


@pytest.mark.parametrize(
    ("seed", "ranks", "seconds"),
    [(2, 4, 240), (7, 4, 240), (28, 4, 240), (131, 8, 70)],
    ids=["two store losses", "a signal on the fast path", "a reply from a dead store", "a wait on a slow connection"],
)
def test_simulated_runs_with_all_kinds_of_faults_are_admitted_with_any_clocks(tmp_path, seed, ranks, seconds):
    task = f"Task({seed}, Setup({ranks}), {seconds}).run(Path({str(tmp_path / 'run')!r}))"
    code = f"from pathlib import Path; from coxless_traces.simulation.sweep import Setup, Task; assert not {task}.wrong"
    subprocess.run([sys.executable, "-c", code], check=True)  # a simulation needs a process without real crews
    assert validate(tmp_path / "run").word == "admitted"
    assert validate(with_other_clocks(tmp_path / "run", tmp_path / "moved", seed)).word == "admitted"


@pytest.mark.parametrize(("seed", "clocks"), [(0, False), (1, True), (2, True), (3, False)])
def test_a_folder_that_was_copied_while_the_job_ran_is_no_disagreement(sixteen, tmp_path, seed, clocks):
    """Each file is copied at another moment."""
    chance, run = random.Random(seed), read_run(sixteen)
    begin, length = min(run.decided.times.values()), run.ended - min(run.decided.times.values())
    (tmp_path / "copy").mkdir()
    for path in sorted(sixteen.iterdir()):
        copied = begin + length * (0.2 * (seed + 1) + chance.uniform(0, 0.1 if seed % 2 else 0.002))
        lines = path.read_text().splitlines(keepends=True)
        kept = takewhile(lambda text, copied=copied: json.loads(text).get("e", 0) <= copied, lines)
        if json.loads(lines[0])["b"] <= copied:
            (tmp_path / "copy" / path.name).write_text("".join(kept))
    verdict = validate(with_other_clocks(tmp_path / "copy", tmp_path / "moved", seed) if clocks else tmp_path / "copy")
    assert verdict.word in ("admitted", "undetermined"), verdict.why
    assert verdict.explained > 16
