"""The store server as a process: its address, its ready line, its end."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import psutil
import pytest

from coxless.errors import AddressError, StoreUnreachableError
from coxless.stores import server as server_module
from coxless.stores.connect import connect
from coxless.stores.listening import bind
from coxless.stores.server import StoreServer, start_server
from tests.project.tiers.polling import until

pytestmark = pytest.mark.processes
PATIENCE = 60


@pytest.fixture(autouse=True)
def real_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Not the quick ones of the other tests."""
    monkeypatch.setattr(server_module, "subprocess", subprocess)


def serve(*options: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "coxless", "serve", *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def ready_line(process: subprocess.Popen[str]) -> dict[str, object]:
    assert process.stdout is not None
    line: dict[str, object] = json.loads(process.stdout.readline())
    return line


@pytest.mark.long_after_first
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_serve_says_where_it_serves_and_stops_cleanly(number: signal.Signals) -> None:
    with serve("--port", "0") as process:
        ready = ready_line(process)
        assert ready == {"event": "ready", "host": "127.0.0.1", "port": ready["port"], "pid": process.pid}
        store = connect(f"127.0.0.1:{ready['port']}")
        store.set("k", "v")
        assert store.get("k") == b"v"
        process.send_signal(number)
        out, err = process.communicate(timeout=PATIENCE)
    assert (process.returncode, out, err) == (0, "", "")


def test_a_port_that_is_taken_is_one_clear_error(server: StoreServer) -> None:
    with pytest.raises(AddressError, match=f"port {server.port} of 127.0.0.1 is taken by another process"):
        start_server(port=server.port)
    with serve("--port", str(server.port)) as process:
        out, err = process.communicate(timeout=PATIENCE)
    assert process.returncode == 1
    assert out == ""
    reason = f"port {server.port} of 127.0.0.1 is taken by another process; give another port, or 0 for any free one"
    assert err == f"Error: {reason}\n"


@pytest.mark.parametrize(
    ("host", "reason"),
    [
        ("192.0.2.1", "is not an address of this machine"),
        ("2001:db8::1", "is not an address of this machine"),
        ("no-such-host.invalid", "is neither an IP address nor a name that has one"),
    ],
)
def test_an_address_that_cannot_be_had_is_one_clear_error(host: str, reason: str) -> None:
    with pytest.raises(AddressError, match=f"{re.escape(host)}'? {reason}"):
        start_server(host)


def test_a_log_file_that_cannot_be_written_is_one_clear_error(tmp_path: Path) -> None:
    with serve("--port", "0", "--log-file", str(tmp_path / "none" / "log")) as process:
        _, err = process.communicate(timeout=PATIENCE)
    assert process.returncode == 1
    assert err == f"Error: cannot write the log file {tmp_path / 'none' / 'log'}: No such file or directory\n"


@pytest.mark.long
def test_odd_clients_do_not_freeze_it_through_its_stderr() -> None:
    """Each makes it write a stack trace of some kilobytes; this parent drains no pipe."""
    with serve("--port", "0") as process:
        port = ready_line(process)["port"]
        assert isinstance(port, int)
        store = connect(f"127.0.0.1:{port}")
        magic = b"\x00" + (0x3C85F7CE).to_bytes(4, sys.byteorder)  # VALIDATE, then a command that does not exist
        for _ in range(50):
            with socket.create_connection(("127.0.0.1", port)) as odd:
                odd.sendall(magic + b"\xee" * 64)
                odd.settimeout(PATIENCE)
                with contextlib.suppress(ConnectionResetError):
                    assert odd.recv(1) == b""
        assert store.add("n", 1) == 1
        process.terminate()
        process.communicate(timeout=PATIENCE)
    assert process.returncode == 0


@pytest.mark.long
def test_it_keeps_its_port_while_it_is_dead_comes_back_empty_and_ends_with_its_block_even_if_stopped() -> None:
    with start_server() as server:
        port, pid = server.port, server.pid
        connect(server.address).set("k", "v")
        server.kill()
        assert not server.running
        with socket.socket() as stranger, pytest.raises(OSError, match="in use"):
            stranger.bind(("127.0.0.1", port))
        server.start()
        assert (server.port, server.running) == (port, True)
        assert server.pid != pid
        assert not connect(server.address).check(["k"])  # empty
        os.kill(server.pid, signal.SIGSTOP)
    assert not server.running and not psutil.pid_exists(server.pid)
    bind("127.0.0.1", port).close()


def test_it_dies_with_its_parent() -> None:
    code = (
        "from coxless.stores.server import start_server; s = start_server(); print(s.pid, s.port, flush=True); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        pid, port = map(int, parent.stdout.readline().split())
        connection = socket.create_connection(("127.0.0.1", port))
        parent.kill()
    with connection:
        connection.settimeout(PATIENCE)
        assert connection.recv(1) == b""  # closed by the end of the server
    with contextlib.suppress(psutil.NoSuchProcess):  # whoever has adopted it may or may not reap it
        until(lambda: psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)


@pytest.mark.long
@pytest.mark.parametrize("failure", ["os._exit(134)", "1 / 0"])
def test_it_imports_all_of_torch_if_the_native_part_does_not_load_alone(failure, tmp_path, monkeypatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        f"import os, coxless._internal.pytorch.native_store as own\nown.import_only_tcp_store = lambda: {failure}"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with server_module.spawn_server("127.0.0.1", 0) as server:
        first = server.pid
        server.start()
        assert server.pid != first and connect(server.address).add("key", 2) == 2


def test_a_server_that_does_not_get_ready_is_given_up() -> None:
    with pytest.raises(StoreUnreachableError, match=r"was not ready within 0.001 s"):
        start_server(timeout=timedelta(milliseconds=1))
