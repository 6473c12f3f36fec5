"""Reads the files of a recorded folder as JSON lines, however an editor or another system has saved them."""

import codecs
import io
import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from coxless_traces.recordings.compression import begins_with, opened, plain_name, size_of, unpack_command

Line = dict[str, Any]
Progress = Callable[[str, int, int], None]
"""Is told what is being done, how much of it is done, and how much there is."""

MAX_BYTES = 1 << 30
"""Of all recordings in a folder, uncompressed."""
MAX_LINE = 1 << 20
"""Characters in a line."""
MAX_RANKS = 4096
MAX_FLAWS = 100
"""A file with more damaged lines is not read on."""
NO_MEMORY = "the recordings in {} do not fit into the memory: record with a lower COXLESS_TRACE_LIMIT"
TORN, FULL = "torn", "full"
WENT_ON = f"{FULL}: the process went on, and nothing more of it was recorded (COXLESS_TRACE_LIMIT)"
CUT_SHORT = "the file may end before its process did: was it copied while the job ran?"
SAME_PROCESS = "{} is of the same process: move the copy away"
_NAME = re.compile(r"(rank|training)([0-9]{1,9})\.([0-9]{1,18})\.|supervisor")
_AS_RECORDED = re.compile(r"[a-z]+[0-9]*\.[0-9]+\.[0-9]+\.jsonl")
_PROVISIONAL = "provisional"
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
        UnreadableError: The folder cannot be listed, a recording has to be unpacked first, or the recordings are larger
            than `MAX_BYTES`.
    """
    paths = _recordings_in(folder)
    misnamed = "a recording is named rankRANK.PID.TIME.jsonl: give it its name back, or move it away"
    flaws = [Flaw(path.name, 1, misnamed, damaged=True) for path in paths if not _NAME.match(path.name)]
    sizes = _sizes([path for path in paths if _NAME.match(path.name)], folder, flaws)
    files: list[RecordedLines] = []
    texts: dict[str, str] = {}
    total, done = sum(sizes.values()), 0
    for path, size in sizes.items():
        progress("reading", done, total)
        match = _NAME.match(path.name)
        assert match is not None
        kind, rank, pid = match.groups()
        lines = [(number, _shared(fields, texts)) for number, fields in lines_of(path, flaws)]
        files.append(RecordedLines(path.name, kind or "supervisor", int(rank or -1), int(pid or 0), lines))
        done += size
    return _without_given_up_runs(_without_copies(files, flaws)), flaws


def _without_given_up_runs(files: list[RecordedLines]) -> list[RecordedLines]:
    """Leave out what ranks did in a provisional run that was given up for another. It had store keys of its own.

    Of such a file only the start line stays: to the run that went on, its process has done nothing.
    """
    named = {file.name: [str(line.get("run")) for _, line in file.lines if line["t"] == _PROVISIONAL] for file in files}
    decided = [file for file in files if any(line["t"] in ("decision", "fast") for _, line in file.lines)]
    begun = {run for file in decided for run in named[file.name]}

    def kept(file: RecordedLines) -> list[tuple[int, Line]]:
        if decided and begun.isdisjoint(named[file.name]):
            return file.lines[:1]
        lines: list[tuple[int, Line]] = []
        for index, (number, line) in enumerate(file.lines):
            if line["t"] != _PROVISIONAL:  # a gap in `n` would be taken for a lost line
                lines.append((number, {**line, "n": line["n"] - index + len(lines)}))
        return lines

    return [file._replace(lines=kept(file)) if named[file.name] else file for file in files]


def _without_copies(files: list[RecordedLines], flaws: list[Flaw]) -> list[RecordedLines]:
    """Of a file and its renamed copies, keep the longest. Each other one is a flaw."""
    renamed = {each.name for each in files if not _AS_RECORDED.fullmatch(plain_name(Path(each.name)))}
    kept: dict[tuple[str, int], list[RecordedLines]] = defaultdict(list)
    copies = set()
    for file in sorted(files if renamed else (), key=lambda each: (-len(each.lines), each.name in renamed)):
        for other in kept[file.kind, file.rank] if file.lines else ():
            pairs = zip(file.lines, other.lines, strict=False)
            if renamed & {file.name, other.name} and all(own == theirs for (_, own), (_, theirs) in pairs):
                flaws.append(Flaw(file.name, 1, SAME_PROCESS.format(other.name), damaged=True))
                copies.add(file.name)
                break
        else:
            kept[file.kind, file.rank].append(file)
    return [each for each in files if each.name not in copies]


def ranks_in(folder: Path) -> set[int]:
    """The ranks that have a file, by the names alone."""
    names = (plain_name(path) for path in folder.glob("rank*"))
    return {int(match[2]) for name in names if name.endswith(".jsonl") and (match := _NAME.match(name))}


def no_recordings(folder: Path) -> str:
    """The error message about a folder without rank files, with the likeliest way out."""
    if any(plain_name(path).endswith(".jsonl") and _NAME.match(path.name) for path in folder.glob("*")):
        return f"{folder} has no recordings of ranks: copy the files rank*.jsonl of the run there, too"
    if below := next((path for path in sorted(folder.glob("*/")) if ranks_in(path)), None):
        return f"{folder} has no recordings, but {below} has: name that folder"
    if archive := next(filter(unpack_command, sorted(folder.glob("*"))), None):
        return f"{folder} has no recordings; if they are in {archive.name}, unpack it first: {unpack_command(archive)}"
    return f"{folder} has no recordings: run the job with COXLESS_TRACE=FOLDER"


def _recordings_in(folder: Path) -> list[Path]:
    """The files that are to be read. Raises UnreadableError."""
    try:
        paths = sorted(path for path in folder.iterdir() if plain_name(path).endswith(".jsonl"))
    except NotADirectoryError:
        if command := unpack_command(folder):
            raise UnreadableError(f"{folder} is packed: unpack it, and name the folder: {command}") from None
        raise UnreadableError(f"{folder} is a file: name the folder that has all files of the recording") from None
    except OSError as error:
        raise UnreadableError(f"{folder} cannot be read: {error.strerror}") from None
    paths = [path for path in paths if _is_recording(path)]
    readable = [path for path in paths if not unpack_command(path)]
    names = set(map(plain_name, readable))
    if packed := next((path for path in paths if plain_name(path) not in names), None):
        raise UnreadableError(
            f"only gzip, bzip2 and xz are read: unpack each {packed.suffix} file first: {unpack_command(packed)}"
        )
    return readable


def _sizes(paths: list[Path], folder: Path, flaws: list[Flaw]) -> dict[Path, int]:
    """The uncompressed size of each file. Of a file and its compressed copies, only the longest is kept.

    A copy may be shorter: it was made while the job ran, or the compression was interrupted.
    """
    copies: dict[str, list[Path]] = defaultdict(list)
    for path in paths:
        copies[plain_name(path)].append(path)
    sizes: dict[Path, int] = {}
    total = 0
    for same in copies.values():
        own = {path: size_of(path, MAX_BYTES - total) for path in same}
        longest = max(same, key=own.__getitem__)
        sizes[longest] = own[longest]
        total += own[longest]
        for path in same:
            if total <= MAX_BYTES and path is not longest and not begins_with(longest, path):
                flaws.append(Flaw(path.name, 1, f"it differs from {longest.name}: move one of them away", damaged=True))
    if total > MAX_BYTES:
        at_least = "at least " if any(path.name != plain_name(path) for path in sizes) else ""
        raise UnreadableError(
            f"the recordings in {folder} have {at_least}{total >> 20:,} MiB, and the limit is {MAX_BYTES >> 20:,} MiB: "
            "record each run to a folder of its own, or with a lower COXLESS_TRACE_LIMIT"
        )
    return sizes


def _is_recording(path: Path) -> bool:
    """By its name, or else by its first line."""
    if _NAME.match(path.name) and _AS_RECORDED.fullmatch(plain_name(path)):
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
    except ValueError, KeyError, TypeError, RecursionError:
        return None


def texts_of(path: Path) -> Iterator[tuple[int, str]]:
    """Each line with its number. One that is longer than `MAX_LINE` is cut off a character later."""
    with opened(path) as raw:
        wide = raw.peek(2)[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        with io.TextIOWrapper(raw, encoding="utf-16" if wide else "utf-8-sig", errors="replace") as file:
            yield from enumerate(iter(lambda: file.readline(MAX_LINE + 1), ""), start=1)


def text_of(path: Path, line: int) -> str:
    """The text of a line, as it is in the file."""
    return next((text.rstrip("\n") for number, text in texts_of(path) if number == line), "")
