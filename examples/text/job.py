"""Runs `coxless run` as a subprocess that can be killed together with everything that it has started."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Timer
from types import TracebackType
from typing import Self

from coxless.launcher.rank_process import with_parent_death_signal

STORE = "the store"


class Job:
    """One `coxless run` in a subprocess, whose ranks can be killed. None of its processes outlives the `with` block."""

    def __init__(self, arguments: Sequence[str], *, recording: Path, limit: float) -> None:
        """Start the job.

        Args:
            arguments: the arguments of `coxless run`.
            recording: a new folder in which coxless records the job's events and store operations.
            limit: the seconds after which the whole job is killed.
        """
        self._recording = recording
        # A supervisor that is killed leaves files in the temporary directory. So it gets one of its own.
        self._temporary = TemporaryDirectory(prefix="coxless-text-", ignore_cleanup_errors=True)
        own = {"COXLESS_TRACE": str(recording.resolve()), "TMPDIR": self._temporary.name, "OMP_NUM_THREADS": "1"}
        others = {name: value for name, value in os.environ.items() if not name.startswith("COXLESS_")}
        self._process = subprocess.Popen(
            with_parent_death_signal([sys.executable, "-m", "coxless", "run", *arguments]),
            env=others | own,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,  # so Ctrl-C does not reach it, and the caller decides what happens
        )
        self.given_up = False
        """Whether it was killed because of the limit."""
        self._watch = Timer(limit, self._give_up)
        self._watch.daemon = True
        self._watch.start()

    def lines(self) -> Iterator[str]:
        """Yield the lines that the job prints, until it has ended."""
        assert self._process.stdout is not None
        for line in self._process.stdout:
            yield line.rstrip("\n")

    def wait(self) -> int:
        """Wait for the job's end, and return its exit code, or minus the number of the signal that ended it."""
        return self._process.wait()

    def processes(self) -> dict[str, int]:
        """Return the pids of the job's running processes by name ("the store", "rank 0"), from the launcher's log."""
        running: dict[str, int] = {}
        for path in self._recording.glob("supervisor.*"):
            for event in map(json.loads, path.read_text(encoding="utf-8").rpartition("\n")[0].splitlines()):
                if event["t"] != "event":  # a job with savepoints records other kinds of lines too
                    continue
                name = STORE if event["rank"] is None else f"rank {event['rank']}"
                if event["what"].endswith("started"):
                    running[name] = event["pid"]
                elif event["what"] in ("exited", "store_died"):
                    running.pop(name, None)
        return running

    def kill_rank(self, rank: int) -> bool:
        """Send SIGKILL to a rank. Return False if it has no process."""
        pid = self.processes().get(f"rank {rank}")
        return pid is not None and _kill(pid)

    def kill(self) -> None:
        """Send SIGKILL to the launcher, and then to the store and all ranks."""
        if self._process.poll() is None:
            self._process.kill()  # first, or it would start the others again
            for pid in self.processes().values():
                _kill(pid)

    def _give_up(self) -> None:
        self.given_up = True
        self.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._watch.cancel()
        self.kill()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()
        self._temporary.cleanup()


def _kill(pid: int) -> bool:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
        return True
    return False
