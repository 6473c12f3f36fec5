"""Launches the elastic script, injects faults at random times, and launches it again when the whole job has ended.

No fault waits for a recovery, and none spares the last holder of the state: there is always a checkpoint. The job never
trains with fewer ranks (`--min-ranks`), so that it has to keep the bits of the unmodified script.
"""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from bench.soak import orders
from bench.soak.elastic import checks
from bench.soak.elastic.checks import BATCHES, EVERY, RANKS, STALL
from bench.soak.history import Line, lines_of
from bench.soak.schedule import HEARTBEAT_TIMEOUT
from coxless.launcher.events import WARM
from coxless.launcher.rank_process import with_parent_death_signal

COLLECTIVE_TIMEOUT = 12.0
WEIGHTS = {"kill": 8, "term": 3, "stop": 3, "error": 3, "hang": 2, "kill job": 1, "term job": 1, "kill standby": 1}
"""How often each kind of fault is drawn."""
PAUSE = 4.0
"""The mean number of seconds between two faults."""
BURST = 3
"""After so many faults, the next one waits for a step that had never been reached."""


class StuckError(Exception):
    """The job has ended, or does not go on."""


class ElasticSoak:
    script = "bench.soak.elastic.script"
    longest_stop, longest_hang = 1.5 * HEARTBEAT_TIMEOUT, 1.5 * COLLECTIVE_TIMEOUT
    """Seconds."""

    def __init__(self, minutes: float, seed: int, folder: Path) -> None:
        self._minutes, self._folder = minutes, folder
        self._random = random.Random(f"elastic {seed}")
        self._job: subprocess.Popen[bytes] | None = None
        self._launches = self._read = self._step = 0
        self._done: Counter[str] = Counter()

    def run(self) -> tuple[dict[str, str], dict[str, list[str]]]:
        """Returns the rows of the table, and the violations. No process is left running."""
        (self._folder / "tmp").mkdir(parents=True)
        try:
            self._under_faults()
            self._launch("plain", "--restarts", "0")
            self._expect_exit(STALL + 60 * self._minutes, 0)
        except StuckError as error:
            return {"violations": "1"}, {"the job goes on": [str(error)]}
        finally:
            if self._job is not None:
                self._job.kill()
                self._job.wait()
        return self._report()

    def _under_faults(self) -> None:
        self._launch_job()
        self._await_step(2 * EVERY)
        end, chance, deck = time.monotonic() + 60 * self._minutes, self._random, list[str]()
        while time.monotonic() < end:
            for _ in range(chance.randint(1, BURST)):
                time.sleep(chance.expovariate(1 / PAUSE) if chance.random() < 0.7 else chance.uniform(0.0, 0.3))
                deck = deck or chance.sample([*WEIGHTS], counts=WEIGHTS.values(), k=sum(WEIGHTS.values()))
                self._do(deck.pop(), chance.randrange(RANKS), chance.random())
            self._await_step(self._furthest() + 2)
        self._name_last_epoch()
        self._expect_exit(STALL, 0)

    def _name_last_epoch(self) -> None:
        (self._folder / "stop.new").write_text(str(self._furthest() // BATCHES + 5))
        os.replace(self._folder / "stop.new", self._folder / "stop")

    def _launch_job(self) -> None:
        self._launches += 1
        self._launch(
            "large" if self._launches % 2 == 0 else "small",
            *("--standby", "--restarts", "1000000", "--backoff", "0", "--min-ranks", str(RANKS)),
            *("--checkpoint", str(self._folder / "checkpoints"), "--events", str(self._events(self._launches))),
            *("--heartbeat-interval", "0.4", "--heartbeat-timeout", str(HEARTBEAT_TIMEOUT)),
            *("--collective-timeout", str(COLLECTIVE_TIMEOUT)),
        )

    def _launch(self, mode: str, *options: str) -> None:
        script = ["-m", self.script, str(self._folder), mode]
        command = [sys.executable, "-m", "coxless", "run", "--ranks", str(RANKS), *options, *script]
        # A launcher that is killed leaves its temporary folder behind.
        own = {"OMP_NUM_THREADS": "1", "PYTHONFAULTHANDLER": "1", "TMPDIR": str(self._folder / "tmp")}
        with (self._folder / "output.txt").open("ab") as output:
            self._job = subprocess.Popen(
                with_parent_death_signal(command), env=os.environ | own, stdout=output, stderr=output
            )

    def _events(self, launch: int) -> Path:
        return self._folder / f"events{launch}.jsonl"

    def _all_events(self) -> list[Line]:
        return [event for launch in range(1, self._launches + 1) for event in lines_of(self._events(launch))]

    def _furthest(self) -> int:
        """The highest step so far. Only the new lines of the log are read."""
        with contextlib.suppress(FileNotFoundError), (self._folder / "steps.jsonl").open("rb") as file:
            file.seek(self._read)
            for line in file.read().split(b"\n")[:-1]:
                self._read += len(line) + 1
                self._step = max(self._step, json.loads(line).get("step", 0))
        return self._step

    def _await_step(self, step: int) -> None:
        assert self._job is not None
        deadline = time.monotonic() + STALL
        while self._furthest() < step:
            if self._job.poll() is not None:
                raise StuckError(f"coxless run has ended with {self._job.returncode} before step {step}")
            if time.monotonic() > deadline:
                raise StuckError(f"step {step} has not come within {STALL:g} s")
            time.sleep(0.5)

    def _expect_exit(self, seconds: float, *codes: int) -> None:
        assert self._job is not None
        try:
            ended = self._job.wait(seconds)
        except subprocess.TimeoutExpired:
            raise StuckError(f"coxless run has not ended within {seconds:g} s") from None
        if ended not in codes:
            raise StuckError(f"coxless run has ended with {ended}, not with {codes[0]}")

    def _pid(self, rank: int | None) -> int | None:
        """That of the living process of a rank, or of the standby."""
        begins = ("standby_ready",) if rank is None else ("rank_started", "rank_restarted")
        pid = None
        for event in lines_of(self._events(self._launches)):
            if event.get("rank") == rank and event["event"] in (*begins, "rank_exited", "standby_lost"):
                pid = event.get("pid") if event["event"] in begins else None
        return pid

    def _note(self, fault: str) -> None:
        with (self._folder / "output.txt").open("a", encoding="utf-8") as output:
            output.write(f"[soak] {time.monotonic():.2f} {fault}\n")

    def _do(self, kind: str, rank: int, length: float) -> None:
        """length: between 0 and 1. A third of the stops and hangs outlast the timeout that applies to them."""
        assert self._job is not None
        self._note(f"{kind}, rank {rank}, length {length:.2f}")
        if kind in ("error", "hang"):
            orders.give(self._folder / f"order{rank}", kind, self.longest_hang * length)
        elif kind in ("kill job", "term job"):
            if self._pid(rank) is None:  # the launcher may have no handlers yet
                return
            number = signal.SIGKILL if kind == "kill job" else signal.SIGTERM
            self._job.send_signal(number)
            # 137: a rank that hangs has outlasted the grace period.
            self._expect_exit(STALL, *([-number] if kind == "kill job" else [143, 137]))
            self._done[kind] += 1
            self._launch_job()
        elif (pid := self._pid(None if kind == "kill standby" else rank)) is not None:
            with contextlib.suppress(ProcessLookupError), contextlib.ExitStack() as stack:
                process = os.pidfd_open(pid)  # the launcher may reap it at any time
                stack.callback(os.close, process)
                number = {"term": signal.SIGTERM, "stop": signal.SIGSTOP}.get(kind, signal.SIGKILL)
                signal.pidfd_send_signal(process, number)
                self._done[kind] += 1
                if kind == "stop":
                    time.sleep(self.longest_stop * length)
                    signal.pidfd_send_signal(process, signal.SIGCONT)

    def _report(self) -> tuple[dict[str, str], dict[str, list[str]]]:
        lines, done = lines_of(self._folder / "steps.jsonl"), self._done
        events = self._all_events()
        wrong = checks.violations(lines, lines_of(self._folder / "plain.jsonl"), events)
        restarts = [event for event in events if event["event"] == "rank_restarted"]
        hangs = [line["seconds"] > COLLECTIVE_TIMEOUT for line in lines if line["event"] == "hang"]
        rows = {
            "SIGKILL of a rank": str(done["kill"]),
            "SIGTERM of a rank": str(done["term"]),
            "SIGSTOP of a rank": str(done["stop"]),
            "exceptions in a step": str(sum(line["event"] == "error" for line in lines)),
            "hangs with live heartbeats": f"{len(hangs)} ({sum(hangs)} longer than the collective timeout)",
            "SIGKILL of the whole job": str(done["kill job"]),
            "SIGTERM of the whole job": str(done["term job"]),
            "SIGKILL of the standby": str(done["kill standby"]),
            "rank restarts": f"{len(restarts)} ({sum(each.get('detail') == WARM for each in restarts)} warm)",
            "steps compared with the unmodified script": str(self._furthest() + 1),
            "longest rollback": f"{max(checks.rollbacks(lines), default=0)} steps",
            "longest stall": f"{max(checks.stalls(lines), default=0.0):.1f} s",
            "violations": str(sum(map(len, wrong.values()))),
        }
        return rows, wrong
