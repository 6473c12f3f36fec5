"""What a job with savepoints promises, checked from outside. A *position* is a number of updates."""

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from coxless.launcher.lifecycle.state import Launcher
from coxless_traces.simulation.machine.scheduler import Process, Scheduler

_HARMLESS = {"slow disk", "cut", "finish"}
"""Faults that excuse no lost step."""
_OUTAGES = {"slow network", "hang store", "lose leader", "lose calls"}
"""These may delay a savepoint, and are no cause for a restart."""
_FAILURES = 6
"""Uneven inputs explain fewer."""
_ANNOUNCED = 3.0
"""Seconds without a fault after which the store has to know of a commit."""


@dataclass(eq=False)
class Host:
    """A machine with its launcher. A replacement is another one, in the same place."""

    place: int
    launcher: Process
    ranks: dict[int, Process] = field(default_factory=dict)
    harmed: float = -math.inf
    """Until when a fault may keep its memory from the others."""
    cut: float = -math.inf
    """Until when it may be blamed for a cut link."""
    broken: bool = False
    stopped: bool = False
    knows_a_commit: bool = False
    failures: int = 0
    """Of savepoints, since the last commit and the last fault."""
    replaced_after: float = 1.0
    state: Callable[[], Launcher | None] = lambda: None
    """For aiming faults. No promise reads it."""

    @property
    def runs(self) -> bool:
        return self.launcher.code is None


@dataclass(eq=False)
class Group:
    """The ranks of one start."""

    size: int
    began: float
    members: dict[Process, Host] = field(default_factory=dict)
    arrived: dict[Process, int] = field(default_factory=dict)
    """The number of each one's latest collective."""
    resumed: list[int] = field(default_factory=list)
    position: int = 0
    commits: int = 0
    finished: int = 0
    faults: list[str] = field(default_factory=list)
    """The kinds of those that it has met."""

    @property
    def hosts(self) -> list[Host]:
        return list(dict.fromkeys(self.members.values()))


class Promises:
    """Hears of each commit, each resume and the end of each launcher."""

    def __init__(self, scheduler: Scheduler, hosts: list[Host], *, checkpoints: bool) -> None:
        self._scheduler, self._hosts, self._checkpoints = scheduler, hosts, checkpoints
        self.wrong: list[str] = []
        self.reached: Counter[str] = Counter()
        self.group = Group(0, 0.0)
        """The latest one of which a rank has resumed."""
        self.written: dict[int, tuple[Group, int]] = {}
        """The position of each savepoint, by its number."""
        self.calm = self.committed_at = 0.0
        self.announced = self.has_bug = self.is_over = self.rescued = False
        self.hangs: Counter[int] = Counter()
        """By position. Two at the same are a bug or a broken machine, for all that the library can tell."""
        self._committed = self._archived = 0

    def say(self, text: str) -> None:
        self.wrong.append(f"at {self._scheduler.now:.3f} s: {text}")

    @property
    def harmed(self) -> list[Host]:
        """Since the plan of the last start, which was made a moment before its ranks began."""
        return [each for each in self._hosts if each.harmed > self.group.began - 1.0]

    def _may_lose(self) -> bool:
        harmed = self.harmed
        stays = any(not (each.stopped or each.broken or each in harmed) for each in self.group.hosts)
        return len(harmed) > 1 or not (stays or (self._checkpoints and not harmed))

    def committed(self, host: Host, number: int) -> None:
        (group, position), now = self.written[number], self._scheduler.now
        host.knows_a_commit, host.failures = True, 0

        def announce() -> None:
            self.announced |= self.calm < now

        if group is self.group and position > self._committed:
            self._committed, self.committed_at = position, now
            group.commits += 1
            self.reached["commit"] += 1
            self._scheduler.call_at(now + _ANNOUNCED, announce)

    def failed(self, host: Host) -> None:
        host.failures = host.failures + 1 if self.calm < self.committed_at else 0
        if host.failures == _FAILURES:
            self.say(f"{_FAILURES} savepoints in a row have failed on {host.launcher.name}, without a fault")

    def archived(self, number: int) -> None:
        self._archived = max(self._archived, self.written[number][1])

    def resumed(self, group: Group, position: int) -> None:
        group.resumed.append(position)
        if position != group.resumed[0]:
            self.say(f"the ranks of one start resume the positions {group.resumed}")
        before = self.group
        if group.began <= before.began:
            return
        if position < (floor := self._archived if self._may_lose() else self._committed) and not self.is_over:
            self.say(f"the job falls back to position {position}, although that of {floor} was safe")
        if not position and not self.is_over and (self.announced or any(e.knows_a_commit for e in group.hosts)):
            self.say("the job starts from step 0 after a commit")
        kinds = set(before.faults) - _HARMLESS
        noticed = bool(kinds) and kinds <= {"notice", "preempt"} and not self.has_bug
        if before.faults and set(before.faults) <= _HARMLESS | _OUTAGES and not self.has_bug:
            self.say(f"the ranks are restarted after nothing worse than {before.faults}")
        if noticed and position < before.position and not self.is_over:
            self.say(f"SIGTERM has lost the steps from position {position} to {before.position}")
        cases = {
            "hand-over": noticed,
            "resume from a mirror": position >= self._committed and any(not each.runs for each in self.harmed),
            "resume of an older checkpoint": position < self._committed,
            "shrink": group.size < before.size,
            "growth": group.size > before.size,
        }
        self.reached.update(case for case, holds in cases.items() if holds and position)
        self.group, group.position, self._committed = group, position, position

    def check_the_end(self) -> None:
        """The job is over, and the launchers of its last start have ended."""
        group = self.group
        if self.reached["finish"] and not self.harmed:
            if failed := [each.launcher.name for each in group.hosts if each.launcher.code and not each.stopped]:
                self.say(f"the job has finished, and {failed[0]} says that it has failed")
            if self._checkpoints and self._archived < group.position:
                self.say(f"the job has finished, and position {group.position} has no checkpoint")
        elif not self.harmed and group.finished < group.size and self._archived < self._committed and not self.rescued:
            self.say(f"no machine was lost, and position {self._committed} is in no folder")

    def ended(self, host: Host, code: int, reason: str) -> None:
        """A launcher has come to its end, and says why."""
        group, repeats = self.group, max(self.hangs.values(), default=0) > 1
        if host.stopped or self.is_over:
            return
        if "is left out" in reason and "cannot reach" in reason:
            cut = [each for each in self._hosts if each.cut > group.began - 1.0]
            witnesses = [each for each in group.hosts if each.runs and each is not host and each not in self.harmed]
            case, right = "cut-off machine left out", host in cut or bool(cut and not witnesses)
        elif "is left out" in reason:
            case, right = "broken machine left out", host.broken or repeats
        elif "taken for lost" in reason:
            case, right = "replaced launcher ended", host.harmed > 0.0
        else:
            self.is_over = True
            if not code:
                case, right = "finish", group.finished == group.size
            elif "no checkpoint" in reason:
                case, right = "loss reported", self._may_lose() and not self._archived
            else:
                alone = 2 * sum(each.broken for each in group.hosts) > len(group.hosts)
                known = ("ValueError", self.has_bug), ("CUDA", alone), ("waiting", repeats)
                case, right = "bug reported", any(word in reason and holds for word, holds in known)
        self.reached[case] += 1
        if not right:
            self.say(f"{host.launcher.name} ends with code {code} for no good cause: {reason}")
