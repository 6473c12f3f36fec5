"""Reads the files of a recording for people: a line that is not understood is left out, and counted."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from coxless.errors import CorruptStoreError
from coxless_traces.recordings.clocks import Clock, aligned, moved, name_one_clock, one_clock
from coxless_traces.recordings.files import Progress, RecordedLines, no_progress, read_folder
from coxless_traces.recordings.missing import unrecorded_ranks
from coxless_traces.recordings.replicas import HOSTS, by_replica, has_replicas, ranks_of_a_replica
from coxless_traces.recordings.runs import runs_of

Line = dict[str, Any]
BAD = (ValueError, KeyError, TypeError, AttributeError, IndexError, CorruptStoreError)
"""What reading a damaged line can raise."""
_PAUSE = 10**9


@dataclass
class RecordedFile:
    """What one process has recorded in one file."""

    name: str
    kind: str
    """rank, training or supervisor."""
    rank: int
    """-1 for a supervisor."""
    pid: int
    lines: list[tuple[int, Line]] = field(default_factory=list)
    """With their numbers in the file, from 1."""
    run: int = 0
    """Which run of the folder it belongs to; for a supervisor the last one."""

    @property
    def process(self) -> tuple[int, int, int]:
        """The same for the rank file and the training file of a process. In containers two runs have the same pids."""
        return self.run, self.rank, self.pid

    def each(self, read: Callable[[int, Line], None]) -> int:
        """Call `read` for every line. Returns how many lines it could not read."""
        wrong = 0
        for number, fields in self.lines:
            try:
                read(number, fields)
            except BAD:
                wrong += 1
        return wrong


class RecordedFolder(NamedTuple):
    """What could be read of a folder."""

    files: list[RecordedFile]
    """With their times on one axis."""
    estimated: bool
    """Some times are estimated from another clock."""
    missing: set[int]
    """The ranks of which a process took part and has no rank file."""
    damaged: list[str]
    """The files of which lines are lost or cannot be read."""
    replica: int
    """If each rank here stands for a replica: how many ranks that has. Else 0."""


def read_files(folder: Path, progress: Progress = no_progress) -> RecordedFolder:
    """Read the recordings in a folder.

    Raises:
        ValueError: The folder cannot be read, or is too large.
    """
    files, flaws = read_folder(folder, progress)
    replica = ranks_of_a_replica(files) if has_replicas(folder) else 0
    if replica:
        hosts, more = read_folder(folder / HOSTS, progress)
        files, flaws = list(by_replica(files, hosts)), flaws + more
    files = [
        file._replace(lines=[(number, fields) for number, fields in file.lines if _has_times(fields)]) for file in files
    ]
    runs = runs_of(files)
    estimated = not all(map(one_clock, runs)) or not name_one_clock(files)
    if estimated:
        files = list({file.name: file for run in _in_turn(runs) for file in run}.values())
    numbers = {file.name: number for number, run in enumerate(runs) for file in run}
    return RecordedFolder(
        [RecordedFile(*file, numbers[file.name]) for file in sorted(files, key=lambda file: file.name)],
        estimated,
        {rank for run in runs for rank in unrecorded_ranks(run)},
        sorted({flaw.file for flaw in flaws if flaw.damaged}),
        replica,
    )


def _in_turn(runs: list[list[RecordedLines]]) -> Iterator[list[RecordedLines]]:
    """Nothing relates the clocks of two runs, so each is put after the one before."""
    end = 0
    for run in runs:
        fitted = run if one_clock(run) else aligned(run)
        times = [line[name] for file in fitted for _, line in file.lines for name in "be" if name in line] or [0]
        yield [moved(file, Clock([0], [end + _PAUSE - min(times)])) for file in fitted]
        end += _PAUSE + max(times) - min(times)


def _has_times(fields: Line) -> bool:
    """Whether the times of a line, if it has some, are times."""
    begin = fields.get("b", 0)
    end = fields.get("e", begin)
    return type(begin) is int and type(end) is int and 0 <= begin <= end < 1 << 63
