"""Launches the tracked script, and injects faults: at random times, and at random times within its short phases."""

import contextlib
import os
import re
import signal
import time
from collections import Counter
from pathlib import Path

from bench.soak.elastic.checks import RANKS, STALL, stalls
from bench.soak.elastic.run import BURST, ElasticSoak, StuckError
from bench.soak.history import Line, lines_of
from bench.soak.savepoints import checks
from bench.soak.savepoints.checks import PHASE
from coxless.launcher.events import WARM

COLLECTIVE_TIMEOUT = 6.0
EVERY = 5
"""Steps between two savepoints, for every other launcher. The others choose the interval."""
PAUSE = 1.0
"""The mean number of seconds between two faults."""
WEIGHTS = {
    **{"kill": 3, "kill@writing": 3, "kill@track": 2, "kill all": 1, "kill all@writing": 1, "kill all@track": 1},
    **{"term": 1, "error": 2, "stop": 1, "stop@writing": 1, "hang": 1, "kill store": 1, "kill store@writing": 1},
    **{"kill job": 1, "term job": 1, "term job@track": 1, "kill@launch": 1},
}
"""How often each fault is drawn. After the @ stands the phase for which it waits."""
FINAL = ("error", "stop", "hang")
"""Twice at one step, these end the job by design. So they strike only at steps that were never reached."""
AT_THE_END = ("kill@end", "kill all@end")
_PHASES = {None: "the set-up", "track": "a resume", "tracked": "a resume", "writing": "a write", "end": "the end"}
"""Where a process is, by its last line."""


class SavepointSoak(ElasticSoak):
    script = "bench.soak.savepoints.script"
    longest_stop = longest_hang = 2 * COLLECTIVE_TIMEOUT

    def __init__(
        self, minutes: float, seed: int, folder: Path, first: tuple[str, ...] = (), *, standby: bool = True
    ) -> None:
        """first: faults that come before the random ones, however short the run is."""
        super().__init__(minutes, seed, folder)
        self._first, self._standby = first, standby
        self._killed: set[int | None] = set()
        self._endings: list[Line] = []

    def _under_faults(self) -> None:
        self._launch_job()
        self._await_step(2 * EVERY)
        for fault in self._first:
            self._inject(fault)
            self._await_step(self._furthest() + 2)
        end, chance, deck = time.monotonic() + 60 * self._minutes, self._random, list[str]()
        while time.monotonic() < end:
            for _ in range(chance.randint(1, BURST)):
                time.sleep(chance.expovariate(1 / PAUSE))
                deck = deck or chance.sample([*WEIGHTS], counts=WEIGHTS.values(), k=sum(WEIGHTS.values()))
                self._inject(deck.pop())
            self._await_step(self._furthest() + 2)
        self._name_last_epoch()
        with contextlib.suppress(StuckError):  # a kill that comes late finds the job finished
            for fault in AT_THE_END:
                self._inject(fault)
        self._expect_exit(STALL, 0)

    def _launch_job(self) -> None:
        self._launches += 1
        self._launch(
            "tracked",
            *("--restarts", "1000000", "--backoff", "0", "--collective-timeout", str(COLLECTIVE_TIMEOUT)),
            *("--checkpoint", str(self._folder / "checkpoints"), "--events", str(self._events(self._launches))),
            *(("--savepoint-every", str(EVERY)) if self._launches % 2 else ()),
            *(("--standby",) if self._standby else ()),
        )

    def _inject(self, fault: str) -> None:
        kind, _, phase = fault.partition("@")
        rank, length, share = self._random.randrange(RANKS), self._random.random(), self._random.random()
        if kind in FINAL or phase in ("launch", "track"):  # these begin with a signal, which needs a process
            self._await_step(self._furthest() + 1)
        if phase == "launch":
            self._await_launch(rank)
        elif phase:
            self._await_phase(phase, rank)
        time.sleep(share * PHASE.get(phase, 0.0))
        if kind == "kill store":
            self._kill_store()
        else:
            launches = self._launches
            for each in range(RANKS) if kind == "kill all" else [rank]:
                self._killed.add(self._pid(each) if kind in ("kill", "kill all") else None)
                self._do("kill" if kind == "kill all" else kind, each, length)
            self._done["kill all"] += kind == "kill all"
            if self._launches > launches:
                self._endings.append({"event": "launcher_ended", "by": kind, "time": time.time()})
        if kind in FINAL:
            self._await_step(self._furthest() + 2)

    def _await_launch(self, rank: int) -> None:
        """Replace the launcher, and wait for the rank's process. That launcher does not know of `track` yet."""
        self._inject("term job")
        deadline = time.monotonic() + STALL
        while self._pid(rank) is None and time.monotonic() < deadline:
            time.sleep(0.01)

    def _await_phase(self, phase: str, rank: int) -> None:
        """Wait until the rank logs this line anew. For a resume, kill a rank first."""
        with (self._folder / "steps.jsonl").open("rb") as log:
            log.seek(0, os.SEEK_END)
            if phase == "track":
                self._inject("kill")
            text, deadline = b"", time.monotonic() + STALL
            while f'"event": "{phase}", "rank": {rank},'.encode() not in (text := text[-200:] + log.read()):
                if self._job is None or self._job.poll() is not None or time.monotonic() > deadline:
                    raise StuckError(f"rank {rank} has not come to the phase {phase!r}")
                time.sleep(0.002)

    def _kill_store(self) -> None:
        names = ("store_started", "store_restarted", "store_died")
        told = [each for each in lines_of(self._events(self._launches)) if each["event"] in names]
        if told and told[-1]["event"] != "store_died":
            self._note("kill store")
            with contextlib.suppress(ProcessLookupError):
                os.kill(told[-1]["pid"], signal.SIGKILL)
                self._done["kill store"] += 1

    def _all_events(self) -> list[Line]:
        launches = [lines_of(self._events(launch + 1)) for launch in range(self._launches)]
        return [each for number, events in enumerate(launches) for each in (*events, *self._endings[number:][:1])]

    def _report(self) -> tuple[dict[str, str], dict[str, list[str]]]:
        lines, events, done = lines_of(self._folder / "steps.jsonl"), self._all_events(), self._done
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
            "rank restarts": f"{len(restarts)} ({sum(restarts)} warm)",
            "savepoints": f"{seen['savepoint_committed']} committed, {seen['savepoint_failed']} failed",
            "resumes": f"{seen['savepoint_resumed']} after a fault, {seen['checkpoint_loaded']} from a checkpoint",
            "most steps repeated": str(max(each.get("repeated", 0) for each in events)),
            "steps compared with the unmodified script": str(self._furthest()),
            "longest stall": f"{max(stalls(lines), default=0.0):.1f} s",
            "violations": str(sum(map(len, wrong.values()))),
        }
        return rows, wrong
