"""`coxless status` as somebody calls it."""

import json
import re
import socketserver
import subprocess
import sys
import threading
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

import coxless
from coxless.cli import main
from coxless.cli.crew_status import command, source
from coxless.protocol import keys
from coxless.protocol.notes import parse_note
from tests.impl.crews import crew_of, in_threads, inside


def status(*words: str) -> Result:
    return CliRunner().invoke(main, ["status", *words])


@pytest.mark.slow
def test_it_says_what_a_hanging_crew_waits_for(address: str) -> None:
    with coxless.join(address, rank=0, world_size=1, heartbeat_interval=timedelta(seconds=0.2)) as crew:
        crew.advance()
        said = status(address)
    assert said.exit_code == 0
    assert f"run {crew.run_id} on {address}" in said.stdout
    assert "waiting: all ranks are in the loop body of iteration 1" in said.stdout
    ended = status(address)
    assert (ended.exit_code, "ended: the crew has ended" in ended.stdout) == (0, True)


def test_what_cannot_be_looked_at_is_one_clear_error(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "CONNECT_LIMIT", timedelta(seconds=0.2))
    assert status(address).exit_code == 1  # empty
    for words, code, message in (
        (["nonsense"], 2, "'nonsense' is not the address of a store"),
        ([], 2, "Missing argument 'ADDRESS'"),
        (["127.0.0.1:1"], 1, "Error: no store at 127.0.0.1:1 within 0.2 s: connection refused"),
        ([f"file://{tmp_path}/none"], 1, "has the job begun, and is the path right?"),
    ):
        said = status(*words)
        assert said.exit_code == code
        assert message in said.stderr
        assert said.exception is None or isinstance(said.exception, SystemExit)


class AnswersAsHttp(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("words", ["status {}", "doctor --store {}", "run --store {} -n 1 --no-python true"])
def test_another_kind_of_server_gets_one_error_and_no_backtrace(words):
    with socketserver.TCPServer(("127.0.0.1", 0), AnswersAsHttp) as server:
        threading.Thread(target=server.serve_forever).start()
        command = [sys.executable, "-m", "coxless", *words.format(f"127.0.0.1:{server.server_address[1]}").split()]
        try:
            ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        finally:
            server.shutdown()
    said = ended.stdout + ended.stderr
    assert ended.returncode in (1, 2)
    assert (said.count("does not answer as"), said.count("frame #")) == (1, 0), said


def test_watching_goes_on_while_the_store_is_away(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """With --json, each look is a line."""

    class Flaky(command.JobSource):
        asked = 0

        def ask(self, question: Any) -> Any:
            Flaky.asked += 1
            if Flaky.asked == 2:
                raise coxless.StoreUnreachableError("the store is away")
            if Flaky.asked == 4:
                raise KeyboardInterrupt
            return super().ask(question)

    monkeypatch.setattr(command, "JobSource", Flaky)
    monkeypatch.setattr(command, "PAUSE", 0.0)
    said = status(address, "--watch", "--json")
    assert [json.loads(line)["state"] for line in said.stdout.splitlines()] == ["empty", "empty"]
    assert said.stderr == "Error: the store is away\n"


def test_a_process_says_where_it_runs_and_how_many_updates_have_failed(address: str) -> None:
    with coxless.join(address, rank=0, world_size=1, heartbeat_interval=timedelta(seconds=0.05)) as crew:
        for iteration in crew.iterations(until=5):
            crew.vote(iteration.number != 3)
        store = inside(address)
        while True:
            note = parse_note(store.get(keys.process_note(0)).decode())
            assert note is not None
            if note.failed:
                break
    assert (note.member, note.world_size, note.first, note.failed) == (str(crew.member), 1, 1, 1)


@pytest.mark.long
@pytest.mark.slow
def test_a_loop_that_hangs_is_found_at_its_line(address: str) -> None:
    """Two ranks: one has arrived, and the loop of the other hangs, while its process sends heartbeats."""
    end = threading.Event()

    def hang() -> None:
        end.wait(60)

    def body(rank: int) -> None:
        with crew_of(address, rank, 2) as crew:
            crew.advance()
            if rank == 1:
                hang()
            crew.advance()

    ranks = threading.Thread(target=in_threads, args=(2, body))
    ranks.start()
    store = inside(address)
    while not (note := parse_note(store.get(keys.process_note(1)).decode())) or note.quiet < 1:
        pass
    said = " ".join(status(address).stdout.split())
    end.set()
    ranks.join()
    assert "iteration 2 waits for rank 1 (it sends heartbeats, but its training loop has not called the crew" in said
    assert re.search(r"it is at test_command\.py:\d+ in hang\)", said)


def test_torchs_backtraces_are_hidden_before_the_doctor_is_imported(monkeypatch):
    order = []
    entry = SimpleNamespace(load=lambda: order.append("import") or click.Command("doctor"))
    monkeypatch.setattr("coxless.cli._entry_points", lambda: {"doctor": entry})
    monkeypatch.setattr("coxless.cli.hide_torch_backtraces", lambda: order.append("hide"))
    assert CliRunner().invoke(main, ["doctor"]).exit_code == 0
    assert order == ["hide", "import"]
