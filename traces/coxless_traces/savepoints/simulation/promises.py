"""The stricter promises of a job that is alone on an outside store. A *position* is a number of updates."""

from collections import Counter

from coxless.errors import StoreUnreachableError
from coxless_traces.savepoints.simulation.observer import Job, Launcher, Observer, Start
from coxless_traces.simulation.machine.scheduler import Scheduler

_HARMLESS = {"slow disk", "cut", "finish"}
"""Faults that excuse no lost step."""
_OUTAGES = {"slow network", "hang store", "lose leader", "lose calls"}
"""These may delay a savepoint, and are no cause for a restart."""
_FAILURES = 6
"""Uneven inputs explain fewer."""
_ANNOUNCED = 3.0
"""Seconds without a fault after which the store has to know of a commit."""


class Promises(Observer):
    """An observer that knows after any faults which step has to be resumed, and which launcher may end."""

    def __init__(self, scheduler: Scheduler, *, checkpoints: bool) -> None:
        super().__init__(scheduler)
        self.start = Start(0, 0.0)
        """The latest one of which a rank has resumed."""
        self.commits = 0
        """Of that start."""
        self.faults: list[str] = []
        """The kinds that it has met."""
        self.committed_at = 0.0
        self.announced = self.rescued = False
        self.know_a_commit: set[Launcher] = set()
        self._failures: Counter[Launcher] = Counter()
        """Of savepoints, since the last commit and the last fault."""
        self._checkpoints, self._committed, self._archived = checkpoints, 0, 0

    @property
    def harmed(self) -> list[Launcher]:
        """Since the plan of the last start, which was made a moment before its ranks began."""
        return [each for each in self.launchers.values() if each.harmed_until > self.start.began - 1.0]

    @property
    def is_steady(self) -> bool:
        """Whether all ranks train, and no earlier fault is still at work."""
        start = self.start
        trains = start.resumed == start.size > 0 and all(each.code is None for each in start.arrived)
        return trains and self.calm < start.began and not any(e.is_broken or e.is_stopped for e in start.launchers)

    def _may_lose(self) -> bool:
        harmed = self.harmed
        stays = any(not (each.is_stopped or each.is_broken or each in harmed) for each in self.start.launchers)
        return len(harmed) > 1 or not (stays or (self._checkpoints and not harmed))

    def committed(self, launcher: Launcher, number: int) -> None:
        super().committed(launcher, number)
        (start, position, _), now = self._savepoints[number], self._scheduler.now
        self.know_a_commit.add(launcher)
        self._failures[launcher] = 0

        def announce() -> None:
            self.announced |= self.calm < now

        if start is self.start and position > self._committed:
            self._committed, self.committed_at, self.commits = position, now, self.commits + 1
            self._scheduler.call_at(now + _ANNOUNCED, announce)

    def failed(self, launcher: Launcher) -> None:
        self._failures[launcher] = self._failures[launcher] + 1 if self.calm < self.committed_at else 0
        if self._failures[launcher] == _FAILURES:
            self.say(f"{_FAILURES} savepoints in a row have failed on {launcher.process.name}, without a fault")

    def archived(self, launcher: Launcher, number: int) -> None:
        super().archived(launcher, number)
        self._archived = max(self._archived, self._savepoints[number].position)

    def _check_resume(self, job: Job, start: Start, position: int) -> None:
        before, has_bug = self.start, job.has_bug
        if start.began <= before.began:
            return
        if position < (floor := self._archived if self._may_lose() else self._committed) and not self.is_over:
            self.say(f"the job falls back to position {position}, although that of {floor} was safe")
        if not position and not self.is_over and (self.announced or self.know_a_commit & {*start.launchers}):
            self.say("the job starts from step 0 after a commit")
        kinds = set(self.faults) - _HARMLESS
        noticed = bool(kinds) and kinds <= {"notice", "preempt"} and not has_bug
        if self.faults and kinds <= _OUTAGES and not has_bug:
            self.say(f"the ranks are restarted after nothing worse than {self.faults}")
        if noticed and position < before.furthest and not self.is_over:
            self.say(f"SIGTERM has lost the steps from position {position} to {before.furthest}")
        cases = {
            "hand-over": noticed,
            "resume from a mirror": position >= self._committed and any(not each.runs for each in self.harmed),
            "resume of an older checkpoint": position < self._committed,
            "shrink": start.size < before.size,
            "growth": start.size > before.size,
        }
        self.reached.update(case for case, holds in cases.items() if holds and position)
        self.start, self._committed, self.commits, self.faults = start, position, 0, []

    def check_the_end(self) -> None:
        """The job is over, and the launchers of its last start have ended."""
        start = self.start
        if self.reached["finish"] and not self.harmed:
            if failed := [each.process for each in start.launchers if each.process.code and not each.is_stopped]:
                self.say(f"the job has finished, and {failed[0].name} says that it has failed")
            if self._checkpoints and self._archived < start.furthest:
                self.say(f"the job has finished, and position {start.furthest} has no checkpoint")
        elif not self.harmed and start.finished < start.size and self._archived < self._committed and not self.rescued:
            self.say(f"no machine was lost, and position {self._committed} is in no folder")

    def raised(self, launcher: Launcher, error: Exception) -> None:
        if not isinstance(error, StoreUnreachableError) and "is running already" not in str(error):
            raise error

    def ended(self, launcher: Launcher, code: int, reason: str) -> None:
        # Two hangs at one position are a bug or a broken machine, for all that the library can tell.
        peers, repeats = self.start.launchers, max(launcher.job.hangs.values(), default=0) > 1
        if launcher.is_stopped or self.is_over:
            return
        if "is left out" in reason and "cannot reach" in reason:
            cut = [each for each in self.launchers.values() if each.cut_until > self.start.began - 1.0]
            witnesses = [each for each in peers if each.runs and each is not launcher and each not in self.harmed]
            case, right = "cut-off machine left out", launcher in cut or bool(cut and not witnesses)
        elif "is left out" in reason:
            case, right = "broken machine left out", launcher.is_broken or repeats
        elif "taken for lost" in reason:
            case, right = "replaced launcher ended", launcher.harmed_until > 0.0
        else:
            self.is_over = True
            if not code:
                case, right = "finish", self.start.finished == self.start.size
            elif "no checkpoint" in reason:
                case, right = "loss reported", self._may_lose() and not self._archived
            elif "has not confirmed" in reason:  # machines were lost while they wrote the last checkpoint
                is_missing = self.start.finished == self.start.size and self._archived < self.start.furthest
                case, right = "lost last checkpoint reported", is_missing and self._may_lose()
            else:
                alone = 2 * sum(each.is_broken for each in peers) > len(peers)
                known = ("ValueError", launcher.job.has_bug), ("CUDA", alone), ("waiting", repeats)
                case, right = "bug reported", any(word in reason and holds for word, holds in known)
        self.reached[case] += 1
        if not right:
            self.say(f"{launcher.process.name} ends with code {code} for no good cause: {reason}")
