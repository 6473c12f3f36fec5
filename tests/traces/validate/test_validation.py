"""The model admits recorded runs, and rejects them once anything in them is changed."""

import os
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

import coxless
from coxless.stores.server import start_server
from coxless_model.runs import itf
from coxless_traces.cli.validate_command import validate as command
from coxless_traces.recordings.files import read_folder
from coxless_traces.recordings.ranks import FOREVER, recordings_of
from coxless_traces.validate.mutation import MUTATIONS, mutate, mutation_table, reason_to_admit, try_mutations
from coxless_traces.validate.verdict import validate
from tests.forked import Forked
from tests.impl.crews import crew_of, in_threads

pytestmark = pytest.mark.slow

RANKS, ITERATIONS = 3, 40


def train() -> None:
    """What each rank process does."""
    beat, silence = timedelta(seconds=0.3), timedelta(seconds=3)
    with coxless.join(heartbeat_interval=beat, heartbeat_timeout=silence) as crew:
        for iteration in crew.iterations(until=ITERATIONS):
            if iteration.number % 13 == crew.rank:
                crew.vote(False)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of three ranks. One is killed right after it was counted at the barrier of iteration 7, and restarted."""
    folder: Path = tmp_path_factory.mktemp("recorded")
    command = [sys.executable, "-c", "from tests.traces.validate.test_validation import train; train()"]
    with start_server() as server:
        usual = dict(os.environ, COXLESS_TRACE=str(folder), COXLESS_STORE=server.address, WORLD_SIZE=str(RANKS))
        ranks = [
            Forked(command, env={**usual, "RANK": str(rank), **({"COXLESS_FAULT": "arrive@7"} if rank == 1 else {})})
            for rank in range(RANKS)
        ]
        assert ranks[1].wait(120) == -9
        ranks[1] = Forked(command, env={**usual, "RANK": "1"})
        assert [rank.wait(120) for rank in ranks] == [0] * RANKS
    return folder


def test_a_recorded_run_is_admitted(recorded: Path) -> None:
    verdict = validate(recorded)
    assert verdict.holds, verdict
    assert verdict.lines > RANKS * ITERATIONS


def test_what_was_sent_last_is_expected_where_it_was_sent(recorded: Path) -> None:
    """No reply follows the last operation, so it may take effect at any time. The search must not try it last.

    Else a rank that has left would seem to be still there, although the others already saw that it had left.
    The search would infer a wrong suspicion that never happened.
    """
    recordings, _ = recordings_of(read_folder(recorded)[0])
    last = [item for one in recordings for item in one.main if item.end == FOREVER]
    assert last
    assert all(item.begin <= item.likely < FOREVER for item in last)


def test_a_torn_last_line_is_told_and_does_no_harm(recorded: Path, tmp_path: Path) -> None:
    for path in recorded.iterdir():
        text = path.read_bytes()
        killed = b'"left"' not in text
        (tmp_path / path.name).write_bytes(text + b'{"n":99,"t":"o' if killed else text)
    verdict = validate(tmp_path)
    assert verdict.holds
    assert [flaw.what.partition(":")[0] for flaw in verdict.flaws] == ["torn"]


def test_a_missing_line_is_told(recorded: Path, tmp_path: Path) -> None:
    for path in recorded.iterdir():
        lines = path.read_text().splitlines(keepends=True)
        (tmp_path / path.name).write_text("".join(lines[:9] + lines[10:]))
    verdict = validate(tmp_path)
    assert (verdict.word, verdict.code) == ("unreadable", 2)
    assert any("line 9 is missing" in flaw.what for flaw in verdict.flaws)


@pytest.mark.long
def test_the_explained_prefix_of_a_rejected_recording_is_a_trace(recorded: Path, tmp_path: Path) -> None:
    folder = tmp_path / "changed"
    (doubled,) = (mutation for mutation in MUTATIONS if mutation.name == "a decision doubled")
    assert mutate(recorded, folder, doubled, 1) is not None
    result = CliRunner().invoke(command, [str(folder), "--prefix", str(tmp_path / "prefix.itf.json")])
    assert result.exit_code == 1, result.output
    assert "the model could have gone on with" in result.output
    assert f"coxless replay {tmp_path / 'prefix.itf.json'}" in result.output
    trace = itf.read(tmp_path / "prefix.itf.json")
    assert len(trace.states) == len(trace.actions) + 1 > 1


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two ranks without any trouble: most of their lines tell of the fast path."""
    folder: Path = tmp_path_factory.mktemp("healthy")
    with pytest.MonkeyPatch.context() as patch, start_server() as server:
        patch.setenv("COXLESS_TRACE", str(folder))

        def body(rank: int) -> None:
            with crew_of(server.address, rank, 2) as crew:
                for iteration in crew.iterations(until=30):
                    if iteration.number == 20:
                        crew.vote(False)

        in_threads(2, body)
    return folder


@pytest.mark.long
@pytest.mark.parametrize(("which", "each"), [("healthy", 12), ("recorded", 9)])
def test_changed_recordings_are_rejected(request: pytest.FixtureRequest, which: str, each: int) -> None:
    """A few may be admitted, each for a known reason: none of 160 and one of 240, when this was written."""
    found = list(try_mutations(request.getfixturevalue(which), each))
    told = mutation_table(found)
    assert {trial.mutation for trial in found} >= {*MUTATIONS} - {one for one in MUTATIONS if "fast" in one.name}, told
    assert "fast" in " ".join(trial.mutation.name for trial in found) or which != "healthy", told
    assert all(trial.reason for trial in found if trial.verdict == "admitted"), told
    assert sum(trial.verdict in ("rejected", "the store's fault") for trial in found) >= 0.95 * len(found), told
    of_the_crew = ("a decision doubled", "a vote changed", "a decision's record changed", "participants changed")
    assert all(
        trial.verdict != "the store's fault"
        for trial in found
        if trial.mutation.name in of_the_crew and trial.changed.before[0]["t"] != "fast"
    ), told


def test_only_an_admitted_recording_is_mutated(healthy: Path, tmp_path: Path) -> None:
    result = CliRunner().invoke(command, [str(healthy), "--teeth", "1"])
    assert result.exit_code == 0, result.output
    assert "| a vote changed | 1 |" in result.output
    assert "| all | 8 |" in result.output
    result = CliRunner().invoke(command, [str(tmp_path), "--teeth", "1"])
    assert result.exit_code == 2
    assert "--teeth needs an admitted recording; this one is unreadable" in result.output


@pytest.mark.parametrize(("heartbeats", "excused"), [(1, False), (2, True)])
def test_a_suspicion_may_change_nothing_only_if_another_member_is_alive(
    tmp_path: Path, heartbeats: int, excused: bool
) -> None:
    alive, goes_on = '{"n": 0, "t": "op", "o": "ReadHeartbeat", "r": false}\n', '{"n": 0, "t": "decision"}\n'
    (tmp_path / "rank0.1.1.jsonl").write_text(alive * heartbeats + goes_on)
    changed = mutate(tmp_path, tmp_path / "changed", MUTATIONS[0], seed=0)
    assert changed is not None
    assert bool(reason_to_admit("a reply changed", changed)) == excused
