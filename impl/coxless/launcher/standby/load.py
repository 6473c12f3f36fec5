"""Measures how many of the launcher's cores the ranks leave idle."""

import math
import os
from collections.abc import Collection

import psutil


class RankLoad:
    """The processor time of the ranks, over one window after the other."""

    def __init__(self) -> None:
        self.idle_cores = math.inf
        """In the last complete window; infinite before the first."""
        self._began = 0.0
        self._seconds: dict[int, float] = {}

    def sample(self, pids: Collection[int], now: float, window: float) -> None:
        """End the window if it has lasted so many seconds. New processes begin a new one."""
        are_same = self._seconds.keys() == set(pids)
        if are_same and now - self._began <= window:
            return
        seconds = {pid: processor_seconds(pid) for pid in pids}
        if are_same:
            used = sum(seconds.values()) - sum(self._seconds.values())
            self.idle_cores = len(os.sched_getaffinity(0)) - used / (now - self._began)
        self._began, self._seconds = now, seconds


def processor_seconds(pid: int) -> float:
    """Of all threads of a process; 0 if it is gone."""
    try:
        return float(sum(psutil.Process(pid).cpu_times()[:2]))
    except psutil.Error:
        return 0.0
