"""Reads the files of a recorded folder as JSON lines, however an editor or another system has saved them."""

import codecs
import io
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

Line = dict[str, Any]
Progress = Callable[[str, int, int], None]
"""Is told what is being done, how much of it is done, and how much there is."""

MAX_BYTES = 1 << 30
"""Of all recordings in a folder."""
MAX_LINE = 1 << 20
"""Characters in a line."""
MAX_RANKS = 4096
MAX_FLAWS = 100
"""A file with more damaged lines is not read on."""
NO_MEMORY = "the recordings in {} do not fit into the memory: record with a lower COXLESS_TRACE_LIMIT"
TORN, FULL = "torn", "full"
WENT_ON = f"{FULL}: the process went on, and nothing more of it was recorded (COXLESS_TRACE_LIMIT)"
CUT_SHORT = "the file may end before its process did: was it copied while the job ran?"
_NAME = re.compile(r"(rank|training)([0-9]{1,9})\.([0-9]{1,18})\.|supervisor")
_AS_RECORDED = re.compile(r"[a-z]+[0-9]*\.[0-9]+\.[0-9]+\.jsonl")
_LONG = 40
"""Longer texts, such as lists of members, repeat in the files of all ranks, and are kept once."""


def no_progress(what: str, done: int, total: int) -> None:
    """Show nothing."""


class UnreadableError(ValueError):
    """The folder cannot be read at all."""


class Flaw(NamedTuple):
    """What is wrong with a line."""

    file: str
    line: int
    what: str
    damaged: bool = False
    """No recorder writes such a line, so it says nothing about the run."""

    @property
    def harmless(self) -> bool:
        """Whether the line is only torn: the process was killed while it wrote. It counts as not written."""
        return self.what.startswith(TORN)

    @property
    def open_end(self) -> bool:
        """Whether the recording stops here although the process went on."""
        return self.what.startswith((FULL, CUT_SHORT))


class RecordedLines(NamedTuple):
    """One file."""

    name: str
    kind: str
    """rank, training or supervisor."""
    rank: int
    """-1 for a supervisor."""
    pid: int
    lines: list[tuple[int, Line]]
    """With their numbers in the file, from 1."""


def read_folder(folder: Path, progress: Progress = no_progress) -> tuple[list[RecordedLines], list[Flaw]]:
    """Read the files that ranks and supervisors have recorded, by name. Other files are left alone.

    Raises:
        UnreadableError: The folder cannot be listed, or the recordings are larger than `MAX_BYTES`.
    """
    try:
        paths = sorted(path for path in folder.iterdir() if path.suffix == ".jsonl")
    except OSError as error:
        raise UnreadableError(f"{folder} cannot be read: {error.strerror}") from None
    paths = [path for path in paths if _is_recording(path)]
    named = {path: match for path in paths if (match := _NAME.match(path.name))}
    sizes = [path.stat().st_size if path.is_file() else 0 for path in named]
    if sum(sizes) > MAX_BYTES:
        raise UnreadableError(
            f"the recordings in {folder} have {sum(sizes) >> 20:,} MiB, and the limit is {MAX_BYTES >> 20:,} MiB: "
            "record each run to a folder of its own, or with a lower COXLESS_TRACE_LIMIT"
        )
    misnamed = "a recording is named rankRANK.PID.TIME.jsonl: give it its name back, or move it away"
    flaws = [Flaw(path.name, 1, misnamed, damaged=True) for path in paths if path not in named]
    files: list[RecordedLines] = []
    texts: dict[str, str] = {}
    total, done = sum(sizes), 0
    for (path, match), size in zip(named.items(), sizes, strict=True):
        progress("reading", done, total)
        kind, rank, pid = match.groups()
        lines = [(number, _shared(fields, texts)) for number, fields in lines_of(path, flaws)]
        files.append(RecordedLines(path.name, kind or "supervisor", int(rank or -1), int(pid or 0), lines))
        done += size
    return files, flaws


def _is_recording(path: Path) -> bool:
    """By its name, or else by its first line."""
    if _NAME.match(path.name) and _AS_RECORDED.fullmatch(path.name):
        return True
    try:
        text = next((text for _, text in texts_of(path) if text.strip()), "")
    except OSError:
        return False
    return _parsed(text) is not None


def _shared(fields: Line, texts: dict[str, str]) -> Line:
    return {
        texts.setdefault(name, name): texts.setdefault(value, value)
        if type(value) is str and len(value) > _LONG
        else value
        for name, value in fields.items()
    }


def lines_of(path: Path, flaws: list[Flaw]) -> Iterator[tuple[int, Line]]:
    """The lines of a file with their numbers, from 1. Flaws are added to `flaws`."""
    wanted, before = 0, len(flaws)

    def damaged(number: int, what: str) -> None:
        flaws.append(Flaw(path.name, number, what, damaged=True))

    try:
        for number, text in texts_of(path):
            if len(text) > MAX_LINE:
                return damaged(number, f"not a line of a recording: it has more than {MAX_LINE:,} characters")
            if len(flaws) - before >= MAX_FLAWS:
                return damaged(number, "the rest of the file is not read")
            if not text.strip():
                continue
            if (fields := _parsed(text)) is not None:
                if fields["n"] != wanted:
                    damaged(number, f"line {wanted} is missing: this one says that it is line {fields['n']}")
                wanted = fields["n"] + 1
                yield number, fields
            elif text.endswith("\n"):
                damaged(number, f"not a line of a recording: {text[:60].rstrip()!r}")
            else:
                flaws.append(Flaw(path.name, number, f"{TORN}: the process was killed while it wrote this line"))
    except OSError as error:
        return damaged(0, f"cannot be read: {error.strerror or error}")
    if not wanted and len(flaws) == before:
        flaws.append(Flaw(path.name, 0, f"{TORN}: the file is empty, its process was killed before it wrote a line"))
    return None


def _parsed(text: str) -> Line | None:
    try:
        fields: Line = json.loads(text)
        return fields if type(fields["n"]) is int and type(fields["t"]) is str else None
    except (ValueError, KeyError, TypeError, RecursionError):
        return None


def texts_of(path: Path) -> Iterator[tuple[int, str]]:
    """Each line with its number. One that is longer than `MAX_LINE` is cut off a character later."""
    if not path.is_file():  # to open a FIFO would block
        raise OSError("it is no regular file")
    with path.open("rb") as raw:
        wide = raw.peek(2)[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        with io.TextIOWrapper(raw, encoding="utf-16" if wide else "utf-8-sig", errors="replace") as file:
            yield from enumerate(iter(lambda: file.readline(MAX_LINE + 1), ""), start=1)


def text_of(path: Path, line: int) -> str:
    """The text of a line, as it is in the file."""
    return next((text.rstrip("\n") for number, text in texts_of(path) if number == line), "")
