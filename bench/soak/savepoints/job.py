"""The script under `coxless run --checkpoint`, seen as a black box. It is launched again when the whole job ends."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import psutil

from bench.soak import orders
from bench.soak.history import Line, lines_of
from bench.soak.savepoints.checks import BATCHES, RANKS, STALL
from coxless.launcher.rank_process import with_parent_death_signal

COLLECTIVE_TIMEOUT = 6.0
LONGEST = 2 * COLLECTIVE_TIMEOUT
"""Seconds of a stop or a hang."""
EVERY = 5
"""Steps between two savepoints, for every other launcher. The others choose the interval."""


class StuckError(Exception):
    """The job has ended, or does not go on."""


class Job:
    """One launcher after another, which all log into one folder."""

    def __init__(self, folder: Path, *, standby: bool) -> None:
        self._folder, self._standby = folder, standby
        self._launcher: subprocess.Popen[bytes] | None = None
        self._launches = self._read = self._step = 0
        self._endings: list[Line] = []
        self.done: Counter[str] = Counter()
        """The faults that have struck."""

    def launch(self) -> None:
        self._launches += 1
        self._run(
            "tracked",
            *("--restarts", "1000000", "--backoff", "0", "--collective-timeout", str(COLLECTIVE_TIMEOUT)),
            *("--checkpoint", str(self._folder / "checkpoints"), "--events", str(self._events(self._launches))),
            *(("--savepoint-every", str(EVERY)) if self._launches % 2 else ()),
            *(("--standby",) if self._standby else ()),
        )

    def launch_unmodified(self) -> None:
        self._run("plain", "--restarts", "0")

    def close(self) -> None:
        """The ranks end with their launcher."""
        if self._launcher is not None:
            self._launcher.kill()
            self._launcher.wait()

    def name_last_epoch(self) -> None:
        (self._folder / "stop.new").write_text(str(self.furthest() // BATCHES + 5))
        os.replace(self._folder / "stop.new", self._folder / "stop")

    def _run(self, mode: str, *options: str) -> None:
        script = ["-m", "bench.soak.savepoints.script", str(self._folder), mode]
        command = [sys.executable, "-m", "coxless", "run", "--ranks", str(RANKS), *options, *script]
        # A launcher that is killed leaves its temporary folder behind.
        own = {"OMP_NUM_THREADS": "1", "PYTHONFAULTHANDLER": "1", "TMPDIR": str(self._folder / "tmp")}
        with (self._folder / "output.txt").open("ab") as output:
            self._launcher = subprocess.Popen(
                with_parent_death_signal(command), env=os.environ | own, stdout=output, stderr=output
            )

    def _events(self, launch: int) -> Path:
        return self._folder / f"events{launch}.jsonl"

    def all_events(self) -> list[Line]:
        """Those of all launchers, with "launcher_ended" between two."""
        launches = [lines_of(self._events(launch + 1)) for launch in range(self._launches)]
        return [each for number, events in enumerate(launches) for each in (*events, *self._endings[number:][:1])]

    def furthest(self) -> int:
        """The highest step so far. Only the new lines of the log are read."""
        with contextlib.suppress(FileNotFoundError), (self._folder / "steps.jsonl").open("rb") as file:
            file.seek(self._read)
            for line in file.read().split(b"\n")[:-1]:
                self._read += len(line) + 1
                self._step = max(self._step, json.loads(line).get("step", 0))
        return self._step

    def await_step(self, step: int) -> None:
        assert self._launcher is not None
        deadline = time.monotonic() + STALL
        while self.furthest() < step:
            if self._launcher.poll() is not None:
                raise StuckError(f"coxless run has ended with {self._launcher.returncode} before step {step}")
            if time.monotonic() > deadline:
                raise StuckError(f"step {step} has not come within {STALL:g} s")
            time.sleep(0.5)

    def expect_exit(self, seconds: float, *codes: int) -> None:
        assert self._launcher is not None
        try:
            ended = self._launcher.wait(seconds)
        except subprocess.TimeoutExpired:
            raise StuckError(f"coxless run has not ended within {seconds:g} s") from None
        if ended not in codes:
            raise StuckError(f"coxless run has ended with {ended}, not with {codes[0]}")

    def pid(self, rank: int | None) -> int | None:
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

    def do(self, kind: str, rank: int, length: float) -> None:
        """length: between 0 and 1. Half of the stops and hangs outlast the collective timeout."""
        assert self._launcher is not None
        self._note(f"{kind}, rank {rank}, length {length:.2f}")
        if kind in ("error", "hang"):
            orders.give(self._folder / f"order{rank}", kind, LONGEST * length)
        elif kind in ("kill job", "term job"):
            if self.pid(rank) is None:  # the launcher may have no handlers yet
                return
            number = signal.SIGKILL if kind == "kill job" else signal.SIGTERM
            self._launcher.send_signal(number)
            # 137: a rank that hangs has outlasted the grace period.
            self.expect_exit(STALL, *([-number] if kind == "kill job" else [143, 137]))
            self.done[kind] += 1
            self._endings.append({"event": "launcher_ended", "by": kind, "time": time.time()})
            self.launch()
        elif (pid := self.pid(None if kind == "kill standby" else rank)) is not None:
            with contextlib.suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)  # it detects a reused pid: the launcher may reap the rank at any time
                number = {"term": signal.SIGTERM, "stop": signal.SIGSTOP}.get(kind, signal.SIGKILL)
                process.send_signal(number)
                self.done[kind] += 1
                if kind == "stop":
                    time.sleep(LONGEST * length)
                    process.send_signal(signal.SIGCONT)

    def await_line(self, event: str, rank: int, cause: Callable[[], object]) -> None:
        """Call `cause`, and wait until the rank logs this event anew."""
        assert self._launcher is not None
        with (self._folder / "steps.jsonl").open("rb") as log:
            log.seek(0, os.SEEK_END)
            cause()
            text, deadline = b"", time.monotonic() + STALL
            while f'"event": "{event}", "rank": {rank},'.encode() not in (text := text[-200:] + log.read()):
                if self._launcher.poll() is not None or time.monotonic() > deadline:
                    raise StuckError(f"rank {rank} has not come to the phase {event!r}")
                time.sleep(0.002)

    def kill_store(self) -> None:
        names = ("store_started", "store_restarted", "store_died")
        told = [each for each in lines_of(self._events(self._launches)) if each["event"] in names]
        if told and told[-1]["event"] != "store_died":
            self._note("kill store")
            with contextlib.suppress(ProcessLookupError):
                os.kill(told[-1]["pid"], signal.SIGKILL)
                self.done["kill store"] += 1
