"""The output of the ranks arrives in whole lines, and a log file stays small."""

import os
import subprocess
import sys
import threading
from itertools import zip_longest
from pathlib import Path

import pytest

from coxless.launcher import output
from coxless.launcher.output import FoldedTracebacks, OutputForwarder, _Stream
from coxless.stores.server import RotatingFile
from tests.project.tiers.polling import until


def test_a_line_is_whole_wherever_it_was_cut_and_a_carriage_return_ends_one() -> None:
    text = b"one\r\ntwo\rthree\n\nfive"
    for cut in range(len(text) + 1):
        own = _Stream(0, "stdout", None)
        assert own.lines(text[:cut]) + own.lines(text[cut:]) + own.rest() == ["one", "two", "three", "", "five"], cut
    assert own.rest() == []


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


def test_a_flush_waits_for_the_printed_lines_but_only_once_for_a_stuck_reader():
    lines, reads = [], threading.Event()
    forwarder = OutputForwarder(lambda rank, name, line: reads.wait(30) and lines.append(line))
    writing = piped(forwarder)
    reads.set()
    os.write(writing, b"a\n" * 1000)
    forwarder.flush(0, patience=30)
    assert len(lines) == 1000
    reads.clear()
    os.write(writing, b"stuck\n")
    forwarder.flush(0, patience=0.01)
    forwarder.flush(0, patience=3600)
    assert len(lines) == 1000
    reads.set()
    os.close(writing)
    forwarder.close(patience=10)
    assert lines[-1] == "stuck"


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


def test_a_log_that_was_deleted_begins_again_when_it_is_full(tmp_path: Path) -> None:
    log = RotatingFile(path := tmp_path / "log", limit=10)
    log.write(b"1234567890")
    path.unlink()
    log.write(b"x")
    assert path.read_bytes() == b"x"


def test_a_log_whose_folder_is_gone_closes_no_other_file(tmp_path: Path) -> None:
    (folder := tmp_path / "logs").mkdir()
    log = RotatingFile(folder / "log", limit=10)
    log.write(b"1234567890")
    folder.rename(tmp_path / "moved")
    with pytest.raises(FileNotFoundError):
        log.write(b"x")
    with (tmp_path / "other").open("wb", buffering=0) as other:  # it would get the number of a closed descriptor
        folder.mkdir()
        log.write(b"y")
        other.write(b"own")
    assert ((folder / "log").read_bytes(), (tmp_path / "other").read_bytes()) == (b"y", b"own")


def test_a_log_is_moved_aside_before_it_grows_beyond_its_limit(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = RotatingFile(path, limit=10)
    for data in (b"12345", b"67890", b"x"):
        log.write(data)
    assert (path.read_bytes(), (tmp_path / "log.1").read_bytes()) == (b"x", b"1234567890")
    again = RotatingFile(path, limit=10)
    again.write(b"1234567890")
    assert (path.read_bytes(), (tmp_path / "log.1").read_bytes()) == (b"1234567890", b"x"), "what was there counts"


SHOWN = " (the same traceback is shown above)"
CHAINED = "try: {}['k']\nexcept KeyError as e: raise OSError('no data') from e"


def printed_by(source: str, prefix: str = "") -> list[str]:
    done = subprocess.run([sys.executable, "-Ic", source], capture_output=True, text=True, check=False)
    return [prefix + line for line in done.stderr.splitlines()]


def folded(*of_ranks: list[str]) -> list[list[str]]:
    """What is left of each rank's lines, if all print at once."""
    lines: list[list[str]] = [[] for _ in of_ranks]
    with FoldedTracebacks(lambda rank, _, line: lines[rank].append(line), patience=60) as fold:
        for row in zip_longest(*of_ranks):
            for rank, line in enumerate(row):
                if line is not None:
                    fold(rank, "stderr", line)
    return lines


@pytest.mark.parametrize("prefix", ["", "[rank{}]: "])
@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("import missing", "ModuleNotFoundError: No module named 'missing'"),
        (CHAINED, "OSError: no data"),
        ("try: raise ValueError('two\\nlines')\nfinally: 1 / 0", "ZeroDivisionError: division by zero"),
        ("raise KeyboardInterrupt", "KeyboardInterrupt"),
        ("raise RuntimeError('keys:\\n\\tmissing')", "RuntimeError: keys:"),
        ("raise ExceptionGroup('all', [OSError(1)])", "ExceptionGroup: all (1 sub-exception)"),
        ("exec('1 +')", "SyntaxError: invalid syntax"),
    ],
)
def test_a_traceback_is_shown_once_for_all_ranks_and_starts(source: str, error: str, prefix: str) -> None:
    text = printed_by(source)
    first, second = ([prefix.format(rank) + line for line in text] for rank in range(2))
    assert folded(["start", *first, "again", *first, "end"], ["start", *second, *second]) == [
        ["start", *first, "again", error + SHOWN, "end"],
        ["start", error + SHOWN, error + SHOWN],
    ]


def test_tracebacks_that_differ_or_break_off_stay_whole() -> None:
    text = printed_by(CHAINED)
    others = [text, printed_by(CHAINED.replace("no data", "no disk")), printed_by("\n" + CHAINED)]
    others += [text[:2], [*text[:2], "starting again"], text[:-1]]
    assert folded(*others) == others
    assert folded(whole := [line for each in others for line in each]) == [whole]


def test_a_progress_bar_before_a_traceback_stays() -> None:
    first, *rest = printed_by("1 / 0")
    assert folded([first, *rest], [f"3/10 {first}", *rest])[1] == [f"3/10 {rest[-1]}{SHOWN}"]


def test_a_rank_that_falls_silent_within_a_traceback_is_not_waited_for() -> None:
    text, lines = printed_by("1 / 0"), []
    fold = FoldedTracebacks(lambda rank, _, line: lines.append(line), patience=0.05)
    for line in text:
        fold(0, "stderr", line)
        assert lines[-1] == line, "a new one is not held back"
    for line in text[:2]:
        fold(1, "stderr", line)
    until(lambda: lines == text + text[:2])
