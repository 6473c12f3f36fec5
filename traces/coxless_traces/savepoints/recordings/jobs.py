"""Reads what a launcher has recorded of a job with savepoints. The ranks of such a job record nothing."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from coxless_traces.recordings.files import Flaw, Line, RecordedLines, ranks_in
from coxless_traces.recordings.replicas import HOSTS

CREW = HOSTS
"""The subfolder with the recording of the launcher's crew."""
_SOURCES = ("savepoint_committed", "checkpoint_loaded")
_MARKS = (
    *("launcher_began", "training_began", "training_paused", "training_stopped"),
    *("store_away", "rank_failed", "savepoint_committed"),
)
RESULTS = ("exact", "close", "unchecked", "amended", "differs")
"""Of the check of a resume, the best first. Of several, the worst counts."""


class Step(NamedTuple):
    """A moment (ns) at which the step of the ranks is known."""

    at: int
    position: int


class Savepoint(NamedTuple):
    """One that was committed, or has failed for a `reason`. Times are in ns."""

    at: int
    position: int
    pause: int = 0
    size: int = 0
    reason: str | None = None


class Check(NamedTuple):
    """How the first step after a resume compares with its first run."""

    result: str
    reason: str = ""


class Resume(NamedTuple):
    """All ranks train again. Times are in ns."""

    at: int
    position: int
    pause: int
    repeated: int
    line: int
    committed: int
    """The step of the last savepoint before this line, or the one that the machines have chosen; 0 without one."""
    check: Check | None = None


class Start(NamedTuple):
    """Several machines start their ranks. `job` and `plan` are equal in the files of all."""

    position: int
    job: str
    plan: int
    line: int
    committed: int
    """The step of the launcher's last savepoint; 0 if it was said to be lost."""


class Fault(NamedTuple):
    """Why all ranks were ended. Times are in ns."""

    at: int
    position: int
    rank: int
    reason: str
    savepoint: int | None
    age: int | None
    resume: Resume | None = None
    """None if another fault came first, or the recording ends."""


class Mark(NamedTuple):
    """An event that tells what the job spends its time on."""

    at: int
    event: str
    value: int = 0
    """The world size of a start, or the length (ns) of an outage that has ended."""


@dataclass
class Job:
    """The file of one launcher, or what `launchers.py` makes of several. Times are in ns since its first line."""

    file: str
    length: int = 0
    ranks: set[int] = field(default_factory=set)
    running: set[int] = field(default_factory=set)
    """The ranks whose last process was not seen to end."""
    loaded: list[Step] = field(default_factory=list)
    """The checkpoints from which it began, or went on."""
    check: Check | None = None
    """Of the resume from the checkpoint with which it began."""
    savepoints: list[Savepoint] = field(default_factory=list)
    checkpoints: list[Savepoint] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    starts: list[Start] = field(default_factory=list)
    news: list[tuple[int, str]] = field(default_factory=list)
    """What has happened to the machines, and when."""
    findings: list[tuple[str, str]] = field(default_factory=list)
    """The kind and the text of each line that has named a hung, slow or drifting rank."""
    marks: list[Mark] = field(default_factory=list)
    launchers: int = 1
    world_size: int = 0
    """The largest of the `starts`."""
    kept: int = 0
    """The step that a restart would resume."""
    lines: list[tuple[int, Line]] = field(default_factory=list)
    """Those about savepoints that were understood, with their times."""

    @property
    def committed(self) -> list[Savepoint]:
        return [each for each in self.savepoints if each.reason is None]

    @property
    def resumes(self) -> list[Resume]:
        return [fault.resume for fault in self.faults if fault.resume is not None]


def crew_folder(folder: Path) -> Path:
    """The folder with the files of the crew: `folder` itself, unless the only members were its launchers."""
    launchers = {path.name.split(".")[1] for path in folder.glob("supervisor.*")}
    members = {path.name.split(".")[1] for path in folder.glob(f"{CREW}/rank*")}
    return folder / CREW if launchers & members and not ranks_in(folder) else folder


def jobs_in(files: list[RecordedLines], flaws: list[Flaw]) -> list[Job]:
    """A job for each supervisor's file, the earliest first. Lines that are not understood are added to `flaws`."""
    jobs = []
    for file in (file for file in files if file.kind == "supervisor"):
        job, began = Job(file.name), None
        for number, line in file.lines:
            try:
                at = _number(line, "e" if line["t"] == "savepoints" else "b")
                began = at if began is None else began
                job.length = max(job.length, at - began)  # two threads may write in another order than they read clocks
                add(job, number, line)
                job.lines += [(job.length, line)] * (line["t"] == "savepoints")
            except (KeyError, TypeError) as error:
                if line["t"] == "savepoints":  # supervisors.py judges the others
                    flaws.append(Flaw(file.name, number, f"not understood: {error!r}", damaged=True))
        jobs.append((began or 0, job))
    return [job for _, job in sorted(jobs, key=lambda each: each[0])]


def add(job: Job, number: int, line: Line) -> None:
    """Add a line at the job's end. Raises KeyError or TypeError if it is not understood."""
    at = job.length
    match line["event"] if line["t"] == "savepoints" else line["what"]:
        case "started" | "restarted":
            job.ranks.add(_number(line, "rank"))
            job.running.add(line["rank"])
        case "exited":
            job.running.discard(line["rank"])
        case "savepoint_committed":
            job.savepoints.append(Savepoint(at, _number(line, "position"), _ns(line, "seconds"), _number(line, "size")))
            job.kept = line["position"]
        case "savepoint_failed":
            job.savepoints.append(Savepoint(at, _number(line, "position"), reason=str(line["reason"])))
        case "checkpoint_saved":
            job.checkpoints.append(Savepoint(at, _number(line, "position")))
        case "checkpoint_failed":
            job.checkpoints.append(Savepoint(at, _number(line, "position"), reason=str(line["reason"])))
        case "checkpoint_loaded":
            job.loaded.append(Step(at, _number(line, "position")))
            job.kept = line["position"]
        case "rank_failed":
            kept = (None, None) if line["savepoint"] is None else (_number(line, "savepoint"), _ns(line, "age"))
            job.faults.append(Fault(at, _number(line, "position"), _number(line, "rank"), str(line["reason"]), *kept))
        case "savepoint_resumed":
            if not job.faults or job.faults[-1].resume is not None:
                raise TypeError("the ranks resume without a fault")
            figures = _number(line, "position"), _ns(line, "seconds"), _number(line, "repeated")
            job.faults[-1] = job.faults[-1]._replace(resume=Resume(at, *figures, number, job.kept))
        case "resume_checked" | "resume_differs":  # the fault and the check of a drill have lines of their own
            _add_check(job, line)
        case _:
            _add_news(job, number, line)
    _add_mark(job, line)


def _add_mark(job: Job, line: Line) -> None:
    match line.get("event"):
        case "job_starting" as event:
            job.marks.append(Mark(job.length, event, line["world_size"]))
        case "store_back" as event:
            job.marks.append(Mark(job.length, event, _ns(line, "seconds")))
        case "machine_left" if not line["reason"]:
            job.marks.append(Mark(job.length, "machine_drained"))
        case str(event) if event in _MARKS:
            job.marks.append(Mark(job.length, event))


def _add_check(job: Job, line: Line) -> None:
    """It is about the last resume, even if another fault was told first."""
    _number(line, "position")
    at = max((at for at, fault in enumerate(job.faults) if fault.resume is not None), default=None)
    resume = None if at is None else job.faults[at].resume
    if line["event"] == "resume_differs":
        new = Check("differs", str(line["reason"]))
    else:
        new = Check(line["result"], str(line.get("reason", "")))  # releases before 0.6.0 record none
    if new.result not in RESULTS:
        raise TypeError("result is none that a check can have")
    earlier = job.check if resume is None else resume.check
    check = max(earlier or new, new, key=lambda each: RESULTS.index(each.result))
    if at is None or resume is None:
        job.check = check
    else:
        job.faults[at] = job.faults[at]._replace(resume=resume._replace(check=check))


def _add_news(job: Job, number: int, line: Line) -> None:
    match line.get("event"):
        case "job_starting":
            text = f"start from step {_number(line, 'position')}, with a world size of {_number(line, 'world_size')}"
            job.starts.append(Start(line["position"], str(line["job"]), _number(line, "plan"), number, job.kept))
            job.kept, job.world_size = line["position"], max(job.world_size, line["world_size"])
        case "savepoint_lost":
            text, job.kept = str(line["reason"]), 0
        case "job_waiting":
            text = str(line["reason"])
        case "rank_named":
            job.findings.append((str(line["finding"]), text := str(line["reason"])))
        case "machine_lost":
            text = f"the machine {line['host']} is lost"
        case "machine_left":
            text = f"the machine {line['host']} has left: {line['reason'] or 'it was told to stop'}"
        case _:
            return
    job.news.append((job.length, text))


def _number(line: Line, name: str, kinds: tuple[type, ...] = (int,)) -> Any:
    if type(line[name]) not in kinds or not 0 <= line[name] < 1 << 63:
        raise TypeError(f"{name} is no number from 0 on")
    return line[name]


def _ns(line: Line, name: str) -> int:
    seconds: float = _number(line, name, (int, float))
    return round(1e9 * seconds)


def wrong_resumes(jobs: list[Job], *, complete: bool = True) -> Iterator[Flaw]:
    """The restarts that did not resume the last committed savepoint. complete: no launcher's file is missing."""
    saved = {0} | {line["position"] for job in jobs for _, line in job.lines if line["event"] in _SOURCES}
    chosen: dict[tuple[str, int], int] = {}
    for job in jobs:
        wrong: list[Resume | Start] = [each for each in job.resumes if each.position != each.committed]
        for each in wrong + [start for start in job.starts if start.position < start.committed]:
            what = f"the ranks resume at step {each.position}, and the last savepoint is that of step {each.committed}"
            yield Flaw(job.file, each.line, what)
        for step, name, plan, line, _ in job.starts:
            if complete and step not in saved:
                yield Flaw(job.file, line, f"the ranks start from step {step}, of which no launcher has a savepoint")
            elif (other := chosen.setdefault((name, plan), step)) != step:
                yield Flaw(job.file, line, f"the ranks start from step {step}, and on another machine from {other}")
