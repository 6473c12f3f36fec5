"""The output of the ranks arrives in whole lines, and a log file stays small."""

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from coxless.launcher import output
from coxless.launcher.output import OutputForwarder, _Stream
from coxless.stores.server import RotatingFile


def stream() -> _Stream:
    with open(os.devnull, "rb") as pipe:
        return _Stream(0, "stdout", pipe)


def test_a_line_is_whole_wherever_it_was_cut_and_a_carriage_return_ends_one() -> None:
    text = b"one\r\ntwo\rthree\n\nfive"
    for cut in range(len(text) + 1):
        own = stream()
        assert own.lines(text[:cut]) + own.lines(text[cut:]) + own.rest() == [b"one", b"two", b"three", b"", b"five"], (
            cut
        )
    assert own.rest() == []


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def piped(forwarder: OutputForwarder, rank: int = 0) -> int:
    reading, writing = os.pipe()
    forwarder.follow(rank, "stdout", os.fdopen(reading, "rb"))
    return writing


def test_the_last_line_comes_with_and_without_its_end() -> None:
    lines: list[tuple[int, str, str]] = []
    forwarder = OutputForwarder(lambda *line: lines.append(line))
    ended, open_still = piped(forwarder, 1), piped(forwarder, 2)
    os.write(ended, b"a\nb")
    os.close(ended)
    os.write(open_still, b"c\nd")  # held open by a process that the rank had started
    forwarder.close(patience=10)
    os.close(open_still)
    assert sorted(lines) == [(1, "stdout", "a"), (1, "stdout", "b"), (2, "stdout", "c"), (2, "stdout", "d")]


def test_lines_that_nobody_reads_are_dropped_and_counted(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The ranks must not wait for a reader, and the supervisor must not run out of memory."""
    monkeypatch.setattr(output, "QUEUED_LINES", 10)
    busy, reads, seen = threading.Event(), threading.Event(), []

    def slow(rank: int, name: str, line: str) -> None:
        busy.set()
        reads.wait(30)
        seen.append(line)

    forwarder = OutputForwarder(slow)
    writing = piped(forwarder)
    os.write(writing, b"first\n")
    assert busy.wait(30)
    os.write(writing, b"x\n" * 1000)
    os.close(writing)
    until(lambda: len(forwarder._lines) + forwarder._dropped == 1000)
    assert len(forwarder._lines) == 10
    reads.set()
    forwarder.close(patience=10)
    assert len(seen) == 11
    assert "990 lines of the ranks were dropped" in caplog.text


def test_a_reader_that_has_gone_is_no_error_and_one_that_fails_ends_nothing(caplog: pytest.LogCaptureFixture) -> None:
    for error in (BrokenPipeError(), RuntimeError("of a callback")):
        assert caplog.text == ""
        lines: list[str] = []

        def fails(rank: int, name: str, line: str, lines: list[str] = lines, error: Exception = error) -> None:
            lines.append(line)
            raise error

        forwarder = OutputForwarder(fails)
        writing = piped(forwarder)
        for line in (b"a\n", b"b\n"):
            os.write(writing, line)
            until(lambda lines=lines: lines)  # type: ignore[misc]
        os.close(writing)
        forwarder.close(patience=10)
        assert lines == ["a"]
        assert not forwarder._writer.is_alive()


def test_a_log_is_moved_aside_before_it_grows_beyond_its_limit(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = RotatingFile(path, limit=10)
    for data in (b"12345", b"67890", b"x"):
        log.write(data)
    assert (path.read_bytes(), (tmp_path / "log.1").read_bytes()) == (b"x", b"1234567890")
    again = RotatingFile(path, limit=10)
    again.write(b"1234567890")
    assert (path.read_bytes(), (tmp_path / "log.1").read_bytes()) == (b"1234567890", b"x"), "what was there counts"
