"""What happens to a crew, as events: log records with fields, and lines of JSON."""

import ast
import json
import logging
import re
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from click.testing import CliRunner
from torch.distributed import HashStore

import coxless
from coxless.cli import main
from coxless.events import EVENTS, FILE
from coxless.launcher.events import Event, Kind
from coxless.launcher.supervisor import Supervisor, backoff
from coxless.stores.outage import Outage
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from tests.impl.crews import QUICK, in_threads
from tests.impl.training.ranks import Crew, Harbour, Killed, together, train

ROOT = Path(__file__).parents[3]
SCHEMA = json.loads((ROOT / "docs" / "reference" / "schemas" / "events.schema.json").read_text(encoding="utf-8"))


@pytest.fixture
def events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Returns the lines of the file so far, of one event or of all."""
    path = tmp_path / "events.jsonl"
    monkeypatch.setenv(FILE, str(path))

    def read(name: str = "") -> list[dict[str, Any]]:
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        for line in lines:
            jsonschema.validate(line, SCHEMA)
        return [line for line in lines if name in ("", line["event"])]

    return read


def test_a_crew_tells_who_comes_and_goes_and_which_update_has_failed(
    events: Any, caplog: pytest.LogCaptureFixture
) -> None:
    store = HashStore()

    def body(rank: int) -> None:
        with coxless.join(store, rank=rank, world_size=2, **QUICK) as crew:
            for iteration in crew.iterations(until=5 if rank == 0 else 3):
                crew.vote(not (rank == 1 and iteration.number == 2))

    with caplog.at_level(logging.INFO, "coxless"):
        in_threads(2, body)
    mine = [line for line in events() if line["rank"] == 0]
    assert [(line["event"], line["iteration"]) for line in mine] == [
        ("epoch_began", 1),
        ("update_failed", 2),
        ("epoch_began", 3),
        ("epoch_began", 5),
    ]
    assert [(line["ranks"], line["joined"], line["left"]) for line in mine if "ranks" in line] == [
        ([0, 1], [0, 1], []),
        ([0, 1], [], []),
        ([0], [], [1]),
    ]
    logged = [record for record in caplog.records if getattr(record, "event", "") == "update_failed"]
    assert {record.details["rank"] for record in logged} == {0, 1}  # type: ignore[attr-defined]
    assert {record.funcName for record in logged} == {"_advance"}


@pytest.mark.slow
@pytest.mark.usefixtures("loopback")
def test_a_recovery_is_told_with_the_time_of_each_part(store: Any, events: Any) -> None:
    harbour = Harbour(store, 3)

    def die(name: str, iteration: Any, crew: Crew) -> None:
        if name == "bucket" and iteration.number == 5:
            harbour.kill(crew.member)
            raise Killed

    together([partial(train, harbour, rank, 8, at=die if rank == 2 else None) for rank in range(3)])
    assert {(line["rank"], line["iteration"]) for line in events("attempt_failed")} == {(0, 5), (1, 5)}
    recovered = events("recovered")
    assert sorted((line["rank"], line["iteration"]) for line in recovered) == [(0, 6), (1, 6)]
    for line in recovered:
        parts = [line[part] for part in ("detection", "agreement", "group", "transfer")]
        assert line["seconds"] == pytest.approx(sum(parts), abs=0.002)
        assert line["detection"] > 0 and line["group"] > 0 and line["transfer"] == 0
    assert [(line["source"], line["position"]) for line in events("state_received")] == [(0, 0)] * 2


def test_checkpoints_and_outages_are_events(events: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    saver = Saver(Checkpoints(tmp_path / "saved"), every=1, patience=10)

    def save(position: int) -> None:
        saver.copy(position, lambda: {"position": position}, {})
        saver.write()
        saver.finish()

    def full(*arguments: object) -> None:
        raise OSError("the disk is full")

    save(7)
    monkeypatch.setattr(saver.checkpoints, "write", full)
    save(8)
    outage = Outage(rank=2)
    outage.noticed("host:1", 1.0, "no answer")
    outage.over("host:1")
    told = [(line["event"], line["rank"], line.get("position")) for line in events()]
    assert told == [
        ("checkpoint_saved", None, 7),
        ("checkpoint_failed", None, 8),
        ("store_away", 2, None),
        ("store_back", 2, None),
    ]


def test_the_supervisor_writes_to_the_same_file(events: Any, tmp_path: Path) -> None:
    code = "import os, sys; sys.exit(os.environ['TORCHELASTIC_RESTART_COUNT'] == '0')"
    supervisor = Supervisor(
        [sys.executable, "-S", "-c", code],
        ranks=1,
        store=f"file://{tmp_path}/store",
        restart=backoff(1, first=timedelta(0)),
        on_line=lambda *line: None,
    )
    assert supervisor.run() == 0
    told = [(line["event"], line["code"]) for line in events()]
    assert told == [
        ("rank_started", None),
        ("rank_exited", 1),
        ("rank_restarted", None),
        ("rank_exited", 0),
        ("rank_finished", None),
    ]


def test_a_file_that_cannot_be_written_is_said_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "none" / "events"
    refused = CliRunner().invoke(main, ["run", "-n", "1", "--events", str(path), __file__])
    assert (refused.exit_code, f"cannot write to '{path}': No such file" in refused.output) == (2, True)
    monkeypatch.setenv(FILE, str(path))
    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        for iteration in crew.iterations(until=4):
            crew.vote(iteration.number % 2 == 0)
    assert [record.message for record in caplog.records if "cannot be written" in record.message] == [
        f"events cannot be written to {path}: No such file or directory"
    ]


@pytest.mark.slow
def test_the_documentation_has_every_event_and_the_code_tells_no_other() -> None:
    page = (ROOT / "docs" / "reference" / "events.md").read_text(encoding="utf-8")
    assert dict(re.findall(r"^\| `(\w+)` \| (.*) \|$", page, re.MULTILINE)) == EVENTS
    assert SCHEMA["properties"]["event"]["enum"] == list(EVENTS)
    kinds = set(Kind) - {Kind.SAVEPOINTS}  # that one carries the name that `_report` was given
    told: set[Any] = {Event(kind, 0.0, None if kind is Kind.STOPPING else 0).name for kind in kinds}
    for path in (ROOT / "impl").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call) and len(node.args) > 1 and isinstance(node.args[0], ast.Constant):
                function = ast.unparse(node.func)
                # An observer of training is told by a method of the same name, with an iteration instead of a text.
                of_training = function == "self._tell" and isinstance(node.args[1], ast.Constant)
                if function in ("happened", "self._report", "_log") or of_training:
                    told.add(node.args[0].value)
    assert told == set(EVENTS)
