"""Reads what supervisors recorded: the processes that they started, saw dead and marked dead.

That is compared with what the ranks recorded. It also bounds the time of each death: a process does nothing
after it was seen dead.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from coxless.errors import CorruptStoreError
from coxless.launcher.events import NEVER_JOINED
from coxless.protocol.values import parse_member
from coxless_traces.recordings.files import FULL, Flaw, RecordedLines
from coxless_traces.recordings.ranks import FOREVER, Item, Recording

STARTED = ("started", "restarted")
OF_A_RANK = (*STARTED, "hung", "replaced", "exited", "marked_dead", "gave_up", "finished")
OF_THE_RUN = (
    *("store_started", "store_died", "store_restarted", "store_lost"),
    *("stopping", "regrouping", "standby_ready", "standby_lost"),
)


@dataclass
class SupervisedProcess:
    """A process of a rank, as its supervisor saw it."""

    file: str
    line: int
    rank: int
    pid: int
    begin: int
    seen_dead: int = FOREVER
    code: int | None = None
    joined: bool = True
    """Whether it joined the crew. A process that never joined has no recording."""


@dataclass
class SupervisorLog:
    """What all supervisors of a run recorded."""

    processes: list[SupervisedProcess] = field(default_factory=list)
    marked: list[tuple[str, int, int, str]] = field(default_factory=list)
    """For each member that was marked dead: file, line, rank and member."""
    losses: tuple[Item, ...] | None = None
    """The losses of the store that a supervisor ran; None if none ran one."""
    stores_started: int = 0
    """How many stores were started, without those that replaced a dead one."""
    flaws: list[Flaw] = field(default_factory=list)

    def process_of(self, recording: Recording) -> SupervisedProcess | None:
        """The process that wrote a recording, found by its process id.

        None if there is none: a command between supervisor and rank, such as a shell, hides the id.
        """
        same = [process for process in self.processes if (process.rank, process.pid) == (recording.rank, recording.pid)]
        # In a long run the kernel reuses process ids, and the same rank may get one twice.
        begun = [process for process in same if process.begin <= recording.begin]
        return begun[-1] if begun else next(iter(same), None)


def supervisors_of(run: list[RecordedLines]) -> SupervisorLog:
    """Understand the files that the supervisors of a run have written."""
    log = SupervisorLog()
    for file in run:
        if file.kind == "supervisor":
            _read(file.name, file.lines, log)
    watchers = {file.name for file in run if any(line.get("what") == "store_started" for _, line in file.lines[:2])}
    if any(process.file in watchers and process.seen_dead == FOREVER for process in log.processes):
        log.losses = None  # its file ends before the job did, so it may lack a loss
    log.processes.sort(key=lambda process: process.begin)
    return log


def _read(name: str, lines: Iterable[tuple[int, dict[str, Any]]], log: SupervisorLog) -> None:
    alive: dict[int, SupervisedProcess] = {}
    ended: set[int] = set()
    since = 0
    for number, fields in lines:
        try:
            if fields["t"] == "full":
                log.flaws.append(Flaw(name, number, f"{FULL}: nothing more was recorded (COXLESS_TRACE_LIMIT)"))
                continue
            if fields["t"] in ("savepoints", "job"):  # see savepoints.py, and validate/jobs
                continue
            if fields["t"] != "event":
                raise TypeError(f"unknown kind of line {fields['t']!r}")
            what, rank, at = fields["what"], fields["rank"], fields["b"]
            if type(at) is not int:
                raise TypeError("its time is no number")
            if what in OF_THE_RUN:
                if what == "store_died":
                    loss = Item(name, number, "lose_store", "lose_store", None, None, since, at)
                    log.losses = (*(log.losses or ()), loss)
                elif what == "store_started":
                    log.losses = log.losses or ()
                    log.stores_started += 1
                since = at if what.startswith("store") else since
                continue
            if what not in OF_A_RANK:
                raise TypeError(f"unknown event {what!r}")
            if type(rank) is not int or (what in (*STARTED, "exited") and type(fields["pid"]) is not int):
                raise TypeError("its rank and its pid have to be numbers")
            if what in STARTED:
                if rank in alive:
                    raise ValueError(f"rank {rank} is started while process {alive[rank].pid} of it runs")
                alive[rank] = SupervisedProcess(name, number, rank, fields["pid"], at)
                log.processes.append(alive[rank])
            elif what == "exited":
                process = alive.pop(rank, None)
                if process is None or process.pid != fields["pid"]:
                    raise ValueError(f"process {fields['pid']} of rank {rank} ends without having been started")
                process.seen_dead, process.code = at, fields["code"]
                process.joined = fields.get("detail") != NEVER_JOINED
                ended.add(rank)
            elif what == "marked_dead":
                if rank not in ended:
                    raise ValueError(f"rank {rank} is marked dead, and no process of it has ended")
                log.marked += [(name, number, rank, member) for member in fields["detail"].split(", ")]
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            what = f"not understood: {error!r}" if isinstance(error, KeyError) else str(error)
            log.flaws.append(Flaw(name, number, what, damaged=not isinstance(error, ValueError)))


def contradictions(log: SupervisorLog, recordings: list[Recording], *, timed: bool = True) -> Iterator[Flaw]:
    """Where a supervisor and the ranks cannot both be right. `timed`: their times can be compared."""
    processes = [log.process_of(one) for one in recordings]
    members: dict[str, list[SupervisedProcess]] = defaultdict(list)
    for one, process in zip(recordings, processes, strict=True):
        if process is None:
            continue
        for member in one.members:
            members[member].append(process)
        late = next((item for item in (*one.main, *one.clean_up) if item.begin > process.seen_dead), None)
        if late is not None and timed:
            yield Flaw(one.name, late.line, f"process {process.pid} was seen dead before ({process.file})")
    for file, line, rank, text in log.marked:
        try:
            named = parse_member(text).rank
        except ValueError, CorruptStoreError:
            yield Flaw(file, line, f"{text!r}, marked dead, is no member")
            continue
        if named != rank:
            yield Flaw(file, line, f"{text} is marked dead as a member of rank {rank}")
        if any(process.seen_dead == FOREVER for process in members[text]):
            yield Flaw(file, line, f"{text} is marked dead, and its process was not seen to end")


def missing_recordings(log: SupervisorLog, files: list[RecordedLines]) -> Iterator[Flaw]:
    """The processes that ended well, and have no file among all those of the folder."""
    left = Counter((file.rank, file.pid) for file in files if file.kind == "rank")
    if not any(left[process.rank, process.pid] for process in log.processes):
        return  # a command in between hides the process ids
    for process in log.processes:
        left[process.rank, process.pid] -= process.joined
        if process.code == 0 and process.joined and left[process.rank, process.pid] < 0:
            what = f"process {process.pid} of rank {process.rank} ended well, and its recording is missing"
            yield Flaw(process.file, process.line, what, damaged=True)
