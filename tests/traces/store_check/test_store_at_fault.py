"""A crew on a store that gives stale replies: the store is at fault, and nothing is claimed of the crew."""

import json
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from coxless import Crew
from coxless.protocol import keys
from coxless.runtime.recording import Recorder
from coxless.stores.server import StoreServer, start_server
from coxless_traces.cli.validate_command import validate as command
from coxless_traces.validate.verdict import validate
from tests.impl.crews import crew_of, in_threads

pytestmark = pytest.mark.slow

Read = Callable[[str], str | None]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder in which the ranks record."""
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path / "recorded"))
    return tmp_path / "recorded"


@pytest.fixture
def server() -> Iterator[StoreServer]:
    with start_server() as started:
        yield started


def run(
    server: StoreServer, prepare: Callable[[Crew], None], each: Callable[[Crew, int], None]
) -> list[dict[int, bool]]:
    """Run two ranks for eight iterations. Returns for each rank which iterations were committed."""

    def body(rank: int) -> dict[int, bool]:
        told = {}
        with crew_of(server.address, rank, 2, patience=timedelta(seconds=0.5)) as crew:
            prepare(crew)
            for iteration in crew.iterations(until=8):
                told[iteration.number] = iteration.committed
                each(crew, iteration.number)
        return told

    return in_threads(2, body)


def failed_at_5_and_nobody_told(server: StoreServer) -> list[dict[int, bool]]:
    """Rank 0 signs that its step failed. Rank 1 then reads the signatures, and the store shows none."""
    misled, decided = threading.Event(), threading.Event()

    def prepare(crew: Crew) -> None:
        real: Read = crew._driver.connection.read

        def read(key: str) -> str | None:
            if key != keys.arrived(5):
                return real(key)
            if crew.rank == 1 and not misled.is_set():
                assert real(key)
                misled.set()
                return None
            assert crew.rank == 1 or decided.wait(60), "else it might be quicker, and tell that its step failed"
            return real(key)

        crew._driver.connection.read = read  # type: ignore[method-assign]

    def each(crew: Crew, number: int) -> None:
        if number == 5 and crew.rank == 0:
            crew.vote(False)
        if number == 6 and crew.rank == 1:
            decided.set()

    return run(server, prepare, each)


def reads_of(folder: Path, rank: int, key: str, reply: str | None) -> tuple[str, list[int]]:
    """The file of a rank, and the lines in which it reads this key and gets this reply."""
    (path,) = folder.glob(f"rank{rank}.*")
    lines = list(map(json.loads, path.read_text().splitlines()))
    asked = {"t": "op", "o": "Read", "a": [key], "r": reply}
    return path.name, [at for at, line in enumerate(lines, 1) if asked.items() <= line.items()]


def rewrite(path: Path, number: int, **fields: Any) -> None:
    lines = path.read_text().splitlines(keepends=True)
    lines[number - 1] = json.dumps({**json.loads(lines[number - 1]), **fields}) + "\n"
    path.write_text("".join(lines))


def test_a_failed_vote_that_the_store_hid_is_the_stores_fault(folder: Path, server: StoreServer) -> None:
    """The harm is real: a failed step is committed, and the crew cannot know."""
    committed = failed_at_5_and_nobody_told(server)
    assert committed[0][6] is committed[1][6] is True
    name, (hidden,) = reads_of(folder, 1, keys.arrived(5), None)
    result = CliRunner().invoke(command, [str(folder)])
    assert result.exit_code == 4, result.output
    first, *others = result.output.splitlines()
    assert first.startswith(f"{name}:{hidden}: the store's fault: rank 1 asked '{keys.arrived(5)}' (read, ")
    assert "without '0.1-" in first and "which had been appended before: rank0." in first
    assert others[-1] == "verdict: the store's fault"
    assert "whether the crew did as it should is not claimed" in others[0]
    for blamed in ("the run broke", "explained", "the model could have", "model allows"):
        assert blamed not in result.output
    told = json.loads(CliRunner().invoke(command, [str(folder), "--json"]).output)
    assert (told["verdict"], told["holds"], told["broken"]) == ("the store's fault", False, [])
    assert [(one["key"], one["file"], one["line"]) for one in told["faults"]] == [(keys.arrived(5), name, hidden)]


def test_an_old_record_is_the_stores_fault(folder: Path, server: StoreServer) -> None:
    """Also if nobody watched the store: it might have lost its data, but nobody has put this record back."""
    seen: dict[int, str] = {}
    old: list[str] = []

    def prepare(crew: Crew) -> None:
        real: Read = crew._driver.connection.read

        def read(key: str) -> str | None:
            reply = real(key)
            return old.pop() if old and crew.rank == 1 and key == keys.REGISTER else reply

        crew._driver.connection.read = read  # type: ignore[method-assign]

    def each(crew: Crew, number: int) -> None:
        if crew.rank == 1:
            seen[number] = str(crew._driver.state.record)
            if number == 5:
                old.append(seen[3])
                crew._driver.connection.shut_down()

    run(server, prepare, each)
    name, (past,) = reads_of(folder, 1, keys.REGISTER, seen[3])
    verdict = validate(folder)
    assert (verdict.word, verdict.code, verdict.broken) == ("the store's fault", 4, ())
    assert [(one.key, one.file, one.line) for one in verdict.faults] == [(keys.REGISTER, name, past)]
    assert "that had been replaced before this began, and nobody wrote it again" in verdict.faults[0].what
    assert verdict.faults[0].what in verdict.why


@pytest.mark.parametrize("watched", [True, False])
def test_that_the_register_is_gone_is_the_stores_fault_where_its_supervisor_saw_no_loss(
    folder: Path, server: StoreServer, watched: bool
) -> None:
    """Without a supervisor it may really be lost: the rank puts its record back, and nothing contradicts that."""

    def prepare(crew: Crew) -> None:
        real: Read = crew._driver.connection.read
        crew._driver.connection.read = lambda key: gone.pop() if gone and key == keys.REGISTER else real(key)  # type: ignore[method-assign]

    def each(crew: Crew, number: int) -> None:
        if crew.rank == 1 and number == 5:
            gone.append(None)
            crew._driver.connection.shut_down()

    gone: list[None] = []
    if watched:
        Recorder(folder, "supervisor").event("store_started", None)
    run(server, prepare, each)
    verdict = validate(folder)
    assert bool(verdict.faults) == watched, verdict
    if watched:
        assert verdict.code == 4
        assert (
            "that it is missing, although nobody deletes it, and the store was not seen to lose its data" in verdict.why
        )


def test_a_record_that_nobody_wrote_is_the_stores_fault_although_its_list_is_unknown(
    folder: Path, server: StoreServer
) -> None:
    seen: list[str] = []

    def each(crew: Crew, number: int) -> None:
        if crew.rank == 1 and number == 5:
            seen.append(str(crew._driver.state.record))
            crew._driver.connection.shut_down()

    run(server, lambda crew: None, each)
    assert validate(folder).word == "admitted"
    name, (asked, *_) = reads_of(folder, 1, keys.REGISTER, seen[0])
    record = seen[0].split(" ")
    rewrite(folder / name, asked, r=" ".join((*record[:3], f"{record[2]}-{12 * 'f'}", *record[4:])))
    verdict = validate(folder)
    assert verdict.code == 4
    assert "which nobody can have written by then" in verdict.why


def test_a_recording_that_cannot_be_read_says_nothing_of_the_store(folder: Path, server: StoreServer) -> None:
    failed_at_5_and_nobody_told(server)
    assert validate(folder).code == 4
    (path,) = folder.glob("rank0.*")
    rewrite(path, 4, t="guess")
    verdict = validate(folder)
    assert (verdict.word, verdict.faults) == ("unreadable", ())


def test_such_a_recording_is_not_mutated(folder: Path, server: StoreServer) -> None:
    failed_at_5_and_nobody_told(server)
    result = CliRunner().invoke(command, [str(folder), "--teeth", "1"])
    assert result.exit_code == 2
    assert "this one is the store's fault: run without --teeth to see why" in result.output
