"""The ranks of `coxless run` leave their numbers in a folder, where the supervisor adds them up.

Each process has a file of its own there, and writes it anew every second. It stays when the process has ended. So no
total goes back when a rank dies, and a process that is killed takes at most its last second along.

prometheus_client can share numbers between processes, too. But one environment variable switches that on for all
metrics of a process, and so for those of the user's own script. And every rank would have to import it.
"""

import json
import logging
import os
import threading
import time
from itertools import count
from pathlib import Path

from coxless.metrics.catalogue import Key, Numbers
from coxless.protocol.variables import path_variable

logger = logging.getLogger(__name__)

FOLDER = "COXLESS_METRICS"
"""The environment variable that names the folder."""

_BEGAN = time.monotonic_ns()  # all processes of a host have this clock, and nobody sets it back
_drafts = count()
_failed: set[str] = set()
"""The folders that could not be written to. The log says so once."""


def _begin_anew() -> None:
    global _BEGAN
    _BEGAN = time.monotonic_ns()


os.register_at_fork(after_in_child=_begin_anew)  # a restarted rank may be a fork of the standby


def leave(totals: Numbers, states: Numbers) -> None:
    """Write the numbers of this process, in place of those that it wrote before, if somebody wants them."""
    folder = path_variable(FOLDER, os.environ)
    if folder is None:
        return
    path = os.path.join(folder, f"{_BEGAN:020}-{os.getpid()}.json")
    # A reader, or a kill, never sees half of a file. A signal handler may come in between and write one, too.
    draft = f"{path}.{next(_drafts)}"
    rows = ([[*key, value] for key, value in numbers.items()] for numbers in (totals, states))
    text = json.dumps([time.monotonic_ns(), *rows])
    try:
        os.makedirs(folder, mode=0o700, exist_ok=True)  # in a job of weeks something may have cleaned up
        with open(draft, "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(draft, path)
    except OSError as error:  # it must not stop the training
        if folder not in _failed:
            _failed.add(folder)
            logger.warning("the metrics cannot be written to %s: %s", folder, error.strerror or error)


class Collected:
    """What the processes in a folder have left."""

    def __init__(self, folder: Path) -> None:
        """Read nothing yet."""
        self._folder = folder
        self._lock = threading.Lock()
        self._files: dict[str, tuple[int, int, Numbers, Numbers]] = {}
        """By name: its mtime, its monotonic time, and its numbers. Something may delete the file of a dead process."""

    def add_up(self) -> tuple[Numbers, Numbers]:
        """Return the sums of all totals, and each state from the process that has written last."""
        with self._lock:
            for path in self._folder.glob("*.json"):
                self._read(path)
            totals: Numbers = {}
            states: dict[tuple[str, int | None], tuple[Key, float]] = {}
            for _, _, counted, told in sorted(self._files.values(), key=lambda each: each[1]):
                for key, value in counted.items():
                    totals[key] = totals.get(key, 0.0) + value
                states |= {key[:2]: (key, value) for key, value in told.items()}
            return totals, dict(states.values())

    def _read(self, path: Path) -> None:
        try:
            written = path.stat().st_mtime_ns
            if path.name in self._files and self._files[path.name][0] == written:
                return
            at, *rows = json.loads(path.read_text(encoding="utf-8"))
            totals, states = ({Key(*key): float(value) for *key, value in numbers} for numbers in rows)
        except FileNotFoundError:  # the run ends
            return
        self._files[path.name] = (written, at, totals, states)
