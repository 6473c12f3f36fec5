"""What the launchers promise, checked from outside: by their events, their ranks, the stores and the disks."""

import math
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from coxless_traces.savepoints.simulation.lan import Machine
from coxless_traces.simulation.machine.scheduler import Process, Scheduler


@dataclass(eq=False)
class Job:
    """One command line. A requeue has the same."""

    name: str
    endpoint: str
    folder: Path | None
    losses: int = 0
    """Of launchers that could hand nothing over."""
    is_lost: bool = False
    """Faults have left only parts of its first checkpoints, and it has refused to start from step 0."""
    archived: int = 0
    """The highest step that was seen whole in the folder."""
    latest: Start | None = None
    """The latest start that has committed."""
    committed_at: float = -math.inf
    launches: dict[Start | None, tuple[Start, float]] = field(default_factory=dict)
    """The last commit of each launch. Without a folder, machines that hear nothing of the job begin a second one."""
    has_bug: bool = False
    hangs: Counter[int] = field(default_factory=Counter)
    """How many ranks have hung at each step."""


@dataclass(eq=False)
class Launcher:
    """One `coxless run`."""

    job: Job
    place: int
    machine: Machine
    process: Process
    began: float
    ranks: dict[int, Process] = field(default_factory=dict)
    """By their local rank."""
    rescue: Path | None = None
    launch: Start | None = None
    """The first start of the launchers with which it has trained, and of those before them."""
    position: int = 0
    """Of the last savepoint that it has committed or resumed."""
    is_keeper: bool = True
    """False: it has joined after that savepoint, whose fewer parts may all stay on the other machines."""
    is_stopped: bool = False
    holds_until: float = math.inf
    """Until when another launcher may count on its memory."""
    replaced_at: float | None = None
    """When its successor is due, if that is settled."""
    harmed_until: float = -math.inf
    """Until when a fault may keep its memory from the others."""
    cut_until: float = -math.inf
    """Until when it may be blamed for a cut link."""
    is_broken: bool = False

    @property
    def runs(self) -> bool:
        return self.process.code is None


@dataclass(eq=False)
class Start:
    """The ranks that train together."""

    size: int
    began: float
    launchers: list[Launcher] = field(default_factory=list)
    arrived: dict[Process, int] = field(default_factory=dict)
    """The number of each rank's latest collective."""
    position: int | None = None
    """The step that they have resumed."""
    furthest: int = 0
    resumed: int = 0
    """A number of ranks, and so is `finished`."""
    finished: int = 0
    committed_at: float = math.inf
    """When it has first committed, and `archived_at` written a checkpoint."""
    archived_at: float = math.inf

    def __str__(self) -> str:
        return ", ".join(sorted(each.process.name for each in self.launchers))


class _Savepoint(NamedTuple):
    start: Start
    position: int
    at: float


def _newest(folder: Path | None, pattern: str) -> int:
    steps = folder.glob("savepoint-*") if folder else ()
    return max((int(each.name.split("-")[1]) for each in steps if any(each.rglob(pattern))), default=0)


class Observer:
    """Checks the promises of the launchers. It reads none of their decisions."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.launchers: dict[Process, Launcher] = {}
        self.wrong: list[str] = []
        self.reached: Counter[str] = Counter()
        self.calm = 0.0
        """When the last fault is over."""
        self.is_over = False
        """The job is stopped, or has come to its end."""
        self.silenced_until = -math.inf
        """Until when a fault may have let a running machine pass for lost."""
        self.without_folder_until = -math.inf
        """Until when one may have kept a running machine from renewing its lease."""
        self._scheduler = scheduler
        self._savepoints: dict[int, _Savepoint] = {}
        self._writers: dict[Path | None, Start] = {}

    def say(self, text: str) -> None:
        self.wrong.append(f"at {self._scheduler.now:.3f} s: {text}")

    def written(self, writer: Process, host: Process, key: str) -> None:
        """A key of a store is written. A launcher that has not trained yet may try any store."""
        one, other = self.launchers[writer], self.launchers[host]
        if one.launch and (one.job is not other.job or other.launch not in (None, one.launch)):
            self.say(f"{writer.name} writes {key} in the store of another job, that of {host.name}")

    def resumed(self, launcher: Launcher, start: Start, position: int) -> None:
        job = launcher.job
        start.resumed += 1
        if start.position is None:
            self._check_resume(job, start, position)
            launches = [e.launch for e in start.launchers if e.position] + [e.launch for e in start.launchers]
            launch = next(filter(None, launches), start)
            keepers = job.latest.launchers if job.latest and job.latest.size < start.size else start.launchers
            for each in start.launchers:
                each.launch, each.position, each.is_keeper = launch, position, each in keepers
            start.position = start.furthest = position
            self.reached.update(["resume"] if position else [])
        elif position != start.position:
            self.say(f"the ranks of {start} resume the steps {start.position} and {position}")

    def _check_resume(self, job: Job, start: Start, position: int) -> None:
        known = max(each.position for each in start.launchers)
        launches = {each.launch for each in start.launchers if each.position}
        if len(launches) > 1 or (launches and any(each.job is not job for each in start.launchers)):
            self.say(f"launchers of two jobs train together: {start}")
        if position < known and (not position or (self._is_simple(job) and not self._was_rescued(job, known))):
            self.say(f"{start} fall back from step {known} to {position}")

    def _is_simple(self, job: Job) -> bool:
        """Whether the mirrors have to cover all that has happened."""
        return job.losses <= 1 and self.silenced_until < 0

    def _was_rescued(self, job: Job, position: int) -> bool:
        """Whether a machine was drained during the loss of another, and could only leave its parts on its disk."""
        drained = [each for each in self.launchers.values() if each.job is job and each.is_stopped]
        return job.losses > 0 and any(_newest(each.rescue, "part.json") >= position for each in drained)

    def saved(self, number: int, start: Start, position: int) -> None:
        if self._savepoints.get(number, ())[:2] != (start, position):
            self._savepoints[number] = _Savepoint(start, position, self._scheduler.now)

    def committed(self, launcher: Launcher, number: int) -> None:
        (start, launcher.position, at), job = self._savepoints[number], launcher.job
        launcher.is_keeper = True
        start.committed_at = min(start.committed_at, self._scheduler.now)
        before, then = job.launches.get(launcher.launch, (start, at))
        if before.began <= start.began:
            job.launches[launcher.launch] = start, max(at, then)
        if job.latest is None or job.latest.began <= start.began:
            self.reached["commit"] += at > job.committed_at
            job.latest, job.committed_at = start, max(at, job.committed_at)
        elif at > job.latest.committed_at:
            if self._was_replaced(job, start, job.latest):
                self.reached["replacement clause"] = 1
            else:
                self.say(f"two parts commit: {start} after {job.latest}")

    def _was_replaced(self, job: Job, old: Start, new: Start) -> bool:
        """The clause of F1: new launchers were started, and nothing could show them that the old ones train."""
        if job.folder is not None:
            return self.without_folder_until > old.began and any(e.began > 0 for e in self.launchers.values())
        if old.launchers[0].launch is not new.launchers[0].launch:
            return True
        return all(any(each.began > 0 or each.place >= side.size for each in side.launchers) for side in (old, new))

    def archived(self, launcher: Launcher, number: int) -> None:
        start, _, at = self._savepoints[number]
        start.archived_at = min(start.archived_at, self._scheduler.now)
        last = self._writers.setdefault(launcher.job.folder, start)
        if last.archived_at <= start.archived_at:
            self._writers[launcher.job.folder] = start
        elif at > last.archived_at:
            self.say(f"two parts write checkpoints: {start} after {last}")
        self.check_folder(launcher.job)

    def check_folder(self, job: Job) -> None:
        if (newest := _newest(job.folder, "manifest.json")) < job.archived:
            self.say(f"the last copy is deleted: the folder had step {job.archived}, and has {newest}")
        job.archived = newest

    def check_stop(self, start: Start, position: int) -> None:
        """These ranks had committed this step when all launchers got SIGTERM, after the last fault."""
        job = start.launchers[0].job
        folders = [job.folder] if job.folder else [each.rescue for each in self.launchers.values() if each.job is job]
        if (stored := max(_newest(each, "manifest.json") for each in folders)) < position:
            self.say(f"the last copy is deleted: {start} stop after step {position}, and a disk has step {stored}")

    def raised(self, launcher: Launcher, error: Exception) -> None:
        """A launcher ends with an error of the library."""
        self.ended(launcher, 2, str(error))

    def ended(self, launcher: Launcher, code: int, reason: str) -> None:
        """A launcher ends by itself."""
        job, name = launcher.job, launcher.process.name
        peers = [each for each in self.launchers.values() if each.job is job]
        is_handed_over = launcher.is_stopped or "is left out" in reason
        launcher.holds_until = now = self._scheduler.now
        stays = any(each.holds_until > now and each.launch in (None, launcher.launch) for each in peers)
        stored = max(_newest(folder, "part.json") for folder in (job.folder, *(each.rescue for each in peers)))
        if stored < launcher.position and launcher.is_keeper and not (is_handed_over and stays):
            self.say(f"the last copy is deleted: {name} ends with step {launcher.position}, and no disk has it")
        has_cause = not self._is_simple(job) or self.without_folder_until > 0
        job.is_lost |= has_cause and "can be read" in reason and not _newest(job.folder, "manifest.json")
        is_refused = job.latest is None and "is using" in reason
        self.reached.update(["second job refused"] if is_refused else [])
        is_alone = len({each.job for each in self.launchers.values()}) == 1
        is_calm = self._is_simple(job) and self.without_folder_until < 0 and (is_alone or job.latest is not None)
        if is_calm and not launcher.is_stopped and sum(each.is_stopped for each in peers) + job.losses <= 1:
            self.say(f"{name} ends for no good cause: {reason}")
