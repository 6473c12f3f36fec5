"""What the commands write is what the JSON Schemas of docs/reference/formats.md say."""

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from torch.distributed import HashStore

import coxless
from coxless.cli import main

jsonschema = pytest.importorskip("jsonschema", reason="jsonschema is not installed")

ROOT = Path(__file__).parents[3]
SCHEMAS = ROOT / "docs" / "reference" / "schemas"


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # `check` saves its counterexamples here


def check(name: str, value: Any) -> None:
    schema = json.loads((SCHEMAS / f"{name}.schema.json").read_text(encoding="utf-8"))
    jsonschema.Draft202012Validator.check_schema(schema)
    jsonschema.Draft202012Validator(schema).validate(value)


def output(*words: str) -> Any:
    return json.loads(CliRunner().invoke(main, [*words, "--json"]).stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ("check", "naive"),
        ("check", "hardened", "--iterations", "1", "--crashes", "0", "--liveness"),
        ("mutants", "founding"),
        ("cover", "--iterations", "1", "--target", "memory", "--share", "0.1"),
    ],
    ids=" ".join,
)
def test_the_output_of_a_command_fits_its_schema(words: tuple[str, ...]) -> None:
    check(words[0], output(*words))


@pytest.mark.slow
def test_every_stored_trace_fits_its_schema() -> None:
    files = list((ROOT / "traces").rglob("*.itf.json"))
    assert files
    for file in files:
        check("trace", json.loads(file.read_text(encoding="utf-8")))


@pytest.mark.slow
def test_a_recording_and_the_verdict_on_it_fit_their_schemas(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path))
    with coxless.join(HashStore(), rank=0, world_size=1, timeout=timedelta(seconds=30)) as crew:
        for iteration in crew.iterations(until=5):
            crew.vote(iteration.number != 3)
    lines = [json.loads(line) for file in tmp_path.glob("*.jsonl") for line in file.read_text().splitlines()]
    assert {"start", "op", "fast", "vote", "decision", "left"} <= {line["t"] for line in lines}
    for line in lines:
        check("recording", line)
    check("validate", output("validate", str(tmp_path)))


@pytest.mark.slow
def test_the_status_of_a_crew_fits_its_schema(tmp_path: Path) -> None:
    (tmp_path / "store").touch()
    address = f"file://{tmp_path}/store"
    empty = output("status", address)
    with coxless.join(address, rank=0, world_size=1, heartbeat_interval=timedelta(seconds=0.2)) as crew:
        crew.advance()
        waiting = output("status", address)
    ended = output("status", address)
    assert [each["state"] for each in (empty, waiting, ended)] == ["empty", "waiting", "ended"]
    for each in (empty, waiting, ended):
        check("status", each)
        assert set(each) == set(json.loads((SCHEMAS / "status.schema.json").read_text())["properties"])
