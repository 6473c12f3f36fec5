"""Faults that a rank does to itself in its next step, because the soak has left it an order."""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from bench.soak.schedule import COLLECTIVE_TIMEOUT, HEARTBEAT_TIMEOUT


class InjectedError(ArithmeticError):
    """The exception in a step."""


def give(path: Path, kind: str, seconds: float) -> None:
    """Order an "error", or a "hang" of so many seconds."""
    new = path.with_suffix(".new")
    new.write_text(f"{kind} {seconds}")
    os.replace(new, path)


def obey(path: Path, tell: Callable[[str, float], object]) -> None:
    """Raise or hang, once, if there is an order. `tell` is called first, with its kind and its seconds."""
    if not path.exists():
        return
    kind, seconds = path.read_text().split()
    path.unlink()
    tell(kind, float(seconds))
    if kind == "error":
        raise InjectedError("the soak has ordered this")
    time.sleep(float(seconds))


def evictable(lines: Iterable[Mapping[str, Any]]) -> Iterator[tuple[float, float]]:
    """From when to when (s) a process may be evicted for a long hang, by its log.

    The timeout runs from the loop's last call of the crew, which is before the hang.
    """
    advanced = 0.0
    for line in lines:
        if line["event"] == "decided":
            advanced = line["t"]
        elif line["event"] == "hang" and line["seconds"] > COLLECTIVE_TIMEOUT:
            yield advanced + COLLECTIVE_TIMEOUT, line["t"] + line["seconds"] + HEARTBEAT_TIMEOUT
