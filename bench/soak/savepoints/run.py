"""Injects faults into the job: at random times, and at random times within its short phases.

No fault waits for a recovery, and none spares the last savepoint: there is always a checkpoint.
"""

import contextlib
import random
import re
import time
from collections import Counter
from pathlib import Path

from bench.soak.history import lines_of
from bench.soak.savepoints import checks
from bench.soak.savepoints.checks import PHASE, RANKS, STALL, stalls
from bench.soak.savepoints.job import EVERY, Job, StuckError
from coxless.launcher.events import WARM

BURST = 3
"""After so many faults, the next one waits for a step that had never been reached."""
PAUSE = 1.0
"""The mean number of seconds between two faults."""
WEIGHTS = {
    **{"kill": 3, "kill@writing": 3, "kill@track": 2, "kill all": 1, "kill all@writing": 1, "kill all@track": 1},
    **{"term": 1, "error": 2, "stop": 1, "stop@writing": 1, "hang": 1, "kill store": 1, "kill store@writing": 1},
    **{"kill job": 1, "term job": 1, "term job@track": 1, "kill@launch": 1, "kill standby": 1},
}
"""How often each fault is drawn. After the @ stands the phase for which it waits."""
FINAL = ("error", "stop", "hang")
"""Twice at one step, these end the job by design. So they strike only at steps that were never reached."""
AT_THE_END = ("kill@end", "kill all@end")
_PHASES = {None: "the set-up", "track": "a resume", "tracked": "a resume", "writing": "a write", "end": "the end"}
"""Where a process is, by its last line."""


class SavepointSoak:
    """One run under faults, and one of the unmodified script."""

    def __init__(
        self, minutes: float, seed: int, folder: Path, first: tuple[str, ...] = (), *, standby: bool = True
    ) -> None:
        """first: faults that come before the random ones, however short the run is."""
        self._minutes, self._folder, self._first = minutes, folder, first
        self._job = Job(folder, standby=standby)
        self._random = random.Random(f"elastic {seed}")
        self._killed: set[int | None] = set()

    def run(self) -> tuple[dict[str, str], dict[str, list[str]]]:
        """Returns the rows of the table, and the violations. No process is left running."""
        (self._folder / "tmp").mkdir(parents=True)
        try:
            self._under_faults()
            self._job.launch_unmodified()
            self._job.expect_exit(STALL + 60 * self._minutes, 0)
        except StuckError as error:
            return {"violations": "1"}, {"the job goes on": [str(error)]}
        finally:
            self._job.close()
        return self._report()

    def _under_faults(self) -> None:
        self._job.launch()
        self._job.await_step(2 * EVERY)
        for fault in self._first:
            self._inject(fault)
            self._await_new_steps(2)
        end, chance, deck = time.monotonic() + 60 * self._minutes, self._random, list[str]()
        while time.monotonic() < end:
            for _ in range(chance.randint(1, BURST)):
                time.sleep(chance.expovariate(1 / PAUSE))
                deck = deck or chance.sample([*WEIGHTS], counts=WEIGHTS.values(), k=sum(WEIGHTS.values()))
                self._inject(deck.pop())
            self._await_new_steps(2)
        self._job.name_last_epoch()
        with contextlib.suppress(StuckError):  # a kill that comes late finds the job finished
            for fault in AT_THE_END:
                self._inject(fault)
        self._job.expect_exit(STALL, 0)

    def _await_new_steps(self, count: int) -> None:
        self._job.await_step(self._job.furthest() + count)

    def _inject(self, fault: str) -> None:
        job, (kind, _, phase) = self._job, fault.partition("@")
        rank, length, share = self._random.randrange(RANKS), self._random.random(), self._random.random()
        if kind in FINAL or phase in ("launch", "track"):  # these begin with a signal, which needs a process
            self._await_new_steps(1)
        if phase == "launch":
            self._await_launch(rank)
        elif phase:  # a resume needs a kill first
            job.await_line(phase, rank, lambda: self._inject("kill") if phase == "track" else None)
        time.sleep(share * PHASE.get(phase, 0.0))
        if kind == "kill store":
            job.kill_store()
        else:
            for each in range(RANKS) if kind == "kill all" else [rank]:
                self._killed.add(job.pid(each) if kind in ("kill", "kill all") else None)
                job.do("kill" if kind == "kill all" else kind, each, length)
            job.done["kill all"] += kind == "kill all"
        if kind in FINAL:
            self._await_new_steps(2)

    def _await_launch(self, rank: int) -> None:
        """Replace the launcher, and wait for the rank's process. That launcher does not know of `track` yet."""
        self._inject("term job")
        deadline = time.monotonic() + STALL
        while self._job.pid(rank) is None and time.monotonic() < deadline:
            time.sleep(0.01)

    def _report(self) -> tuple[dict[str, str], dict[str, list[str]]]:
        lines, events, done = lines_of(self._folder / "steps.jsonl"), self._job.all_events(), self._job.done
        wrong = checks.violations(lines, lines_of(self._folder / "plain.jsonl"), events)
        if died := re.findall("Exception in thread.*", (self._folder / "output.txt").read_text(errors="replace")):
            wrong["no thread dies"] = died
        seen, last = Counter(each["event"] for each in (*events, *lines)), {each["pid"]: each for each in lines}
        places = Counter(_PHASES.get(last.get(pid, {}).get("event"), "a step") for pid in self._killed if pid)
        restarts = [each.get("detail") == WARM for each in events if each["event"] == "rank_restarted"]
        rows = {
            "SIGKILL of a rank": f"{done['kill']} (of all at once: {done['kill all']} times)",
            **{f"of these in {place}": str(places[place]) for place in dict.fromkeys(_PHASES.values())},
            "SIGTERM of a rank": str(done["term"]),
            "exceptions in a step": str(seen["error"]),
            "SIGSTOP of a rank, and hangs": f"{done['stop']} and {seen['hang']} ({seen['rank_hung']} ended as hung)",
            "SIGKILL of the store": str(done["kill store"]),
            "SIGKILL of the launcher": str(done["kill job"]),
            "SIGTERM of the launcher": str(done["term job"]),
            "SIGKILL of the standby": str(done["kill standby"]),
            "rank restarts": f"{len(restarts)} ({sum(restarts)} warm)",
            "resumes found exact": f"{sum(each.get('result') == 'exact' for each in events)} of "
            f"{seen['resume_checked'] + seen['resume_differs']}, and {seen['resume_differs']} alarms",
            "savepoints": f"{seen['savepoint_committed']} committed, {seen['savepoint_failed']} failed",
            "resumes": f"{seen['savepoint_resumed']} after a fault, {seen['checkpoint_loaded']} from a checkpoint",
            "most steps repeated": str(max(each.get("repeated", 0) for each in events)),
            "steps compared with the unmodified script": str(self._job.furthest()),
            "longest stall": f"{max(stalls(lines), default=0.0):.1f} s",
            "violations": str(sum(map(len, wrong.values()))),
        }
        return rows, wrong
