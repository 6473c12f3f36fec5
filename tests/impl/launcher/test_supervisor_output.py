"""Every line that a rank prints is forwarded whole and with its rank, and no rank waits for the reader."""

import errno
import io
import os
import threading
import time
from datetime import timedelta

import pytest

from coxless.launcher.events import Kind, backoff
from coxless.launcher.output import LONGEST_LINE, OutputForwarder, _Stream
from coxless.stores.server import StoreServer
from tests.impl.launcher.test_output import piped
from tests.impl.launcher.test_supervisor import PATIENCE, Watch, supervise
from tests.project.tiers.polling import until

pytestmark = pytest.mark.processes


def test_a_flood_neither_blocks_nor_mixes_lines(server: StoreServer) -> None:
    watch = Watch()
    code = "for n in range(5000): print(f'{rank}:{n}:' + 'x' * (n % 300), file=(sys.stderr if n % 2 else sys.stdout))"
    assert supervise(watch, code, server).run() == 0
    assert len(watch.lines) == 3 * 5000
    for rank in range(3):
        for parity, stream in enumerate(("stdout", "stderr")):
            got = [line for r, s, line in watch.lines if (r, s) == (rank, stream)]
            assert got == [f"{rank}:{n}:" + "x" * (n % 300) for n in range(parity, 5000, 2)]


def test_a_line_without_an_end_is_cut() -> None:
    stream = _Stream(0, "stdout", None)
    assert stream.lines(b"x" * LONGEST_LINE + b"y\r") == ["x" * LONGEST_LINE]
    assert stream.lines(b"\nz") == ["y"]
    assert stream.rest() == ["z"]


def test_a_quit_of_the_debugger_is_recognized_although_its_line_comes_after_the_exit(server):
    watch = Watch()
    code = "print('first'); print('Quit anyway? [y/n] y'); sys.exit(1)"
    supervisor = supervise(watch, code, server, ranks=1, restart=backoff(1, first=timedelta(0)))
    supervisor._on_line = lambda *line: until(lambda: watch.events[1:]) and time.sleep(0.05)  # the forwarder is late
    assert supervisor.run() == 1
    assert [each.kind for each in watch.events] == [Kind.STARTED, Kind.EXITED, Kind.GAVE_UP]


def test_a_reader_that_never_reads_blocks_no_rank(server: StoreServer) -> None:
    """The output of the supervisor is blocked. The ranks print more than a pipe holds, and end nevertheless."""
    hanging = threading.Event()

    def hang(rank: int, stream: str, line: str) -> None:
        hanging.wait(PATIENCE)

    watch = Watch()
    supervisor = supervise(watch, "print('x' * 10_000_000)", server)
    supervisor._on_line = hang
    try:
        supervisor.start()
        watch.until(supervisor, supervisor.poll)
    finally:
        hanging.set()
        supervisor.stop()
    assert supervisor.exit_code == 0


def test_a_character_that_the_terminal_does_not_know_does_not_end_the_output(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: all lines after it were lost without a message."""
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written, encoding="ascii"))
    writing = piped(forwarder := OutputForwarder(), 2)
    os.write(writing, "é\nnext\n".encode())
    os.close(writing)
    forwarder.close()
    assert written.getvalue() == b"[rank 2] \\xe9\n[rank 2] next\n"


def test_after_a_full_disk_the_output_goes_on(caplog: pytest.LogCaptureFixture) -> None:
    """Regression: all later lines were lost without a message."""
    written: list[str] = []

    def on_line(rank: int, stream: str, line: str) -> None:
        if line.startswith("no room"):
            raise OSError(errno.ENOSPC, "No space left on device")
        written.append(line)

    writing = piped(forwarder := OutputForwarder(on_line))
    os.write(writing, b"one\nno room\nno room\ntwo\n")
    os.close(writing)
    forwarder.close()
    assert written == ["one", "two"]
    assert [record.message for record in caplog.records] == [
        "the output of the ranks cannot be written: [Errno 28] No space left on device",
        "the output of the ranks can be written again; 2 lines may be lost",
    ]
