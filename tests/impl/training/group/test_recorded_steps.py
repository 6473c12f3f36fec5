"""What `DataParallel` records for `coxless report`."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from tests.impl.training.ranks import Crew, Harbour, Killed, together, train

SCHEMA = Path(__file__).parents[4] / "docs" / "reference" / "schemas" / "recording.schema.json"


@pytest.mark.slow
@pytest.mark.usefixtures("loopback")
def test_the_wait_for_a_rank_that_dies_is_recorded(store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path))
    harbour = Harbour(store, 3)

    def die(name: str, iteration: Any, crew: Crew) -> None:
        if name == "bucket" and iteration.number == 5:
            harbour.kill(crew.member)
            raise Killed

    together([partial(train, harbour, rank, 8, at=die if rank == 2 else None) for rank in range(3)])
    validator = jsonschema.Draft202012Validator(json.loads(SCHEMA.read_text(encoding="utf-8")))
    for rank in range(2):
        (path,) = tmp_path.glob(f"training{rank}.*")
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        for line in lines:
            validator.validate(line)
        (failed,) = [line for line in lines if line["t"] == "failed"]
        assert failed["k"] == 5
        assert failed["b"] < failed["e"], "it waited from the moment at which its gradients were sent"
        assert [line["k"] for line in lines if line["t"] == "opened"] == [1, 6, 10], (
            "at the start, after the death, at the end"
        )
        averaged = [line["k"] for line in lines if line["t"] == "averaged"]
        assert averaged[:4] == [1, 2, 3, 4] and 5 not in averaged


def test_a_recording_that_cannot_begin_does_not_stop_the_training(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path / "file"))
    together([partial(train, Harbour(store, 1), 0, 3)])
    assert "the steps of the training are not recorded: cannot record to COXLESS_TRACE=" in caplog.text
