"""Each measured figure stands once, generated, with its command, date and hardware."""

import json
import shutil
from pathlib import Path

import pytest
from bench import evidence, provenance
from bench.goodput import report as goodput
from bench.publish import README, RESULTS, lacks, main, readme
from bench.recovery import report as recovery
from click.testing import CliRunner

from coxless_model.checker.results import Verdict
from coxless_model.cli.verify import JOBS, SAFETY, Row

ROOT = Path(__file__).resolve().parents[3]
NAMES = sorted(path.name for path in (ROOT / RESULTS).glob("*.md"))


def result(name):
    return (ROOT / RESULTS / name).read_text(encoding="utf-8")


@pytest.mark.parametrize("name", NAMES)
def test_a_result_names_its_command_date_and_hardware(name):
    assert lacks(result(name)) == []


def test_the_tables_are_what_their_raw_data_give():
    assert result("goodput.md") == goodput.markdown(json.loads(result("goodput.json")))
    assert result("recovery.md") == recovery.markdown(recovery.Results.from_json(json.loads(result("recovery.json"))))


def test_the_figures_of_the_readme_are_what_the_results_give(monkeypatch):
    monkeypatch.chdir(ROOT)
    assert README.read_text(encoding="utf-8") == readme(json.loads(result("goodput.json"))), (
        "run python -m bench.publish"
    )


def test_a_new_stress_needs_each_peer_and_leaves_the_other_settings_under_their_own_date(tmp_path, monkeypatch):
    shutil.copytree(ROOT / RESULTS, tmp_path / RESULTS)
    shutil.copy(ROOT / README, tmp_path)
    monkeypatch.chdir(tmp_path)
    cell = goodput.measured(json.loads(result("goodput.json")), "stress")[0] | {"date": "2099-01-01"}
    cells = [cell | {"system": key} for key in ("default", *goodput.PEERS)]
    Path("goodput.json").write_text(json.dumps({"cells": cells[:-1]}))
    assert "--system dlrover. Nothing is published" in CliRunner().invoke(main, ["--out", "."]).output
    Path("goodput.json").write_text(json.dumps({"cells": cells}))
    assert CliRunner().invoke(main, ["--out", "."]).exit_code == 0
    _, new, old = (RESULTS / "goodput.md").read_text().split("Measured on ", 2)
    assert new.startswith("2099-01-01 with") and "--standby" not in new and "no kill" not in new
    assert "no kill" in old and "1 GiB, a kill each" in old and "108 MiB, a kill each" not in old and "2099" not in old
    assert "% with savepoints" in " ".join(README.read_text().split())


def test_a_result_is_published_only_with_its_provenance(tmp_path, monkeypatch):
    shutil.copytree(ROOT / RESULTS, tmp_path / RESULTS)
    shutil.copy(ROOT / README, tmp_path)
    monkeypatch.chdir(tmp_path)
    new = Path("startup.md")
    new.write_text("Measured on 2026-01-01.\n")
    refused = CliRunner().invoke(main, ["--out", "."])
    assert refused.exit_code == 1 and "no command and no hardware" in refused.output
    assert (RESULTS / new).read_text() == result(new)
    new.write_text(provenance("python -m bench.barriers.startup") + ".\n")
    assert CliRunner().invoke(main, ["--out", "."]).exit_code == 0
    assert (RESULTS / new).read_text() == new.read_text()


def test_the_summary_of_the_searches_shows_what_has_failed():
    mutant = next(job for job in JOBS if job.kind == "mutant")
    lines = evidence.searches(
        [Row(JOBS[2], SAFETY, Verdict.VIOLATED, "S1", 7, 0, 0, 0, 0), Row(mutant, "", Verdict.HOLDS, "", 7, 0, 0, 0, 0)]
    )
    assert f"| 2x2: store loss | 7 **{Verdict.VIOLATED}** (S1) |" in lines
    assert f"| **none** | {mutant.guard} |" in lines
