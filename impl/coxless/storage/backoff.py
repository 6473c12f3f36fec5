"""Backoff for the retries of a job's final checkpoint, which no later checkpoint can replace.

The caller has already rescued the state. The retries end after the job's timeout (`--advance-timeout`), or shortly
before the grace period of a stop runs out.
"""

_LONGEST_PAUSE = 30.0
_TOO_LITTLE = 1.0
"""The fewest seconds that must be left for another try."""
_TO_EXIT = 5.0
"""Seconds of the grace period (at most a fifth of it) that are reserved for the last log lines and the exit."""


def stop_deadline(stopped_at: float, grace: float) -> float:
    """Return the time at which a stopping job ends its retries. `stopped_at` is infinite if it is not stopping."""
    return stopped_at + grace - min(_TO_EXIT, grace / 5)


def pause_after(failures: int, left: float) -> float | None:
    """Return the seconds from the last of so many failed tries to the next, or None to give up.

    The pause doubles from one second on. It shrinks again towards the deadline, which is `left` seconds after that
    failure, so that storage which comes back just in time is still used.
    """
    if left < _TOO_LITTLE:
        return None
    return min(2.0 ** min(failures - 1, 10), _LONGEST_PAUSE, left / 2)
