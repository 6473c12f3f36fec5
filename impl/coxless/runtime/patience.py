"""Adaptive timeouts (the *patience*): how long a rank waits for the others before it checks who is missing.

Timing.patience is the longest such wait. A crew that advances quickly notices a dead rank sooner.
"""

import math
import time
from datetime import timedelta

AFTER_NO = 0.002
"""How long a rank whose step failed waits at the barrier (s). After a death that barrier never fills."""
FIRST_PAUSE = 0.01
"""The first wait after this rank has noticed trouble (s). The next ones double."""
SHORTEST = 0.025
"""No rank whose step worked waits for less at a barrier (s). Ranks that share a core may not run for that long."""
PER_RANK = 0.001
"""The least length of every wait (s) for each rank of the crew. So a crew of 250 ranks always waits for 0.25 s: if all
of them polled a busy store, it would be busier yet."""
FIRST_WINDOW, LONGEST_WINDOW = 32, 256
"""The first and the largest number of iterations over which the time per iteration is averaged. In each epoch the
windows double, so that a long epoch spends no time on this."""
PERIODS = 4
"""A wait at the barrier is unusual when it takes as long as this many iterations."""
RELAX_AFTER = 60.0
"""After so long without an unusual wait (s), the shortest patience is halved again."""


class Patience:
    """Adapts how long a rank waits at a barrier before it checks which ranks are missing.

    The timeout is a multiple (PERIODS) of the measured time per iteration, up to a configured limit. After it runs out,
    or if this rank's own step failed, the rank polls with exponential backoff.

    A long wait may be harmless: an evaluation, a checkpoint, a busy core. So each expiry doubles the timeout's lower
    bound, and a minute without one halves it again. That keeps needless checks to about one a minute.

    Measuring restarts from the limit whenever the membership list is renewed. All ranks so measure the same iterations
    and get nearly the same timeout, which lets the rank that decides an iteration tell whether any other can have timed
    out and needs waking.
    """

    def __init__(self, longest: timedelta) -> None:
        """Begin by waiting up to `longest` for the other ranks. That stays the limit once steps have been timed."""
        self.longest = longest
        self.at_barrier = longest
        """How long a rank whose step worked waits at the present barrier."""
        self.unwoken = longest.total_seconds()
        """The winner of an iteration skips the wake-up key if every wait at the barrier began less than this (s)
        ago."""
        self.next_window = 0
        """The iteration at which the present window ends."""
        self._window = FIRST_WINDOW
        self._since = 0
        self._epoch = ""
        self._floor = math.inf
        self._least = math.inf
        self._relax_at = math.inf
        self._began = -math.inf
        self._pause = 0.0

    def begin_epoch(self, epoch: str, size: int, iteration: int) -> None:
        """Restart the timing of iterations, and reset the barrier's timeout, when the membership list is a new one.

        Args:
            epoch: The ID of the membership list. Nothing happens if it is the same as in the last call.
            size: How many ranks are in the list.
            iteration: The present iteration, from which timing starts.
        """
        if epoch == self._epoch:
            return
        self._epoch = epoch
        self._floor = self._least = max(SHORTEST, size * PER_RANK)
        self._relax_at = self._began = -math.inf
        self.at_barrier, self.unwoken = self.longest, self.longest.total_seconds()
        self._since, self._window = iteration, FIRST_WINDOW
        self.next_window = iteration + FIRST_WINDOW

    def end_window(self, iteration: int, now: float) -> None:
        """Adapt the barrier's timeout to the mean time per iteration since the last call, and start a new measurement.

        Args:
            iteration: The iteration that this rank has just reached.
            now: When this rank arrived at the barrier that led to it, on time.monotonic().
        """
        longest = self.longest.total_seconds()
        # Infinite at the end of the first window: an epoch begins slowly, with new process groups and a new state.
        usual = PERIODS * (now - self._began) / (iteration - self._since)
        self._began, self._since = now, iteration
        self._window = min(2 * self._window, LONGEST_WINDOW)
        self.next_window += self._window
        if now >= self._relax_at:
            self._least, self._relax_at = max(self._floor, self._least / 2), now + RELAX_AFTER
        self.at_barrier = timedelta(seconds=min(longest, max(usual, self._least)))
        # Use `_floor`, since `_least` differs between the ranks, and a margin, since their clocks differ too.
        self.unwoken = min(longest, 0.8 * max(usual, self._floor))

    def ran_out(self) -> None:
        """Double the barrier's timeout, up to its limit, after a wait has timed out: the others may only be slow."""
        if self.at_barrier < self.longest:
            longest = self.longest.total_seconds()
            self._least = min(longest, 2 * self.at_barrier.total_seconds())
            self._relax_at = time.monotonic() + RELAX_AFTER
            self.at_barrier = timedelta(seconds=self._least)

    def begin_pauses(self) -> None:
        """Reset the exponential backoff between checks for missing ranks, as the wait for a new iteration begins."""
        self._pause = 0.0

    def after_no(self, size: int) -> timedelta:
        """Return the short barrier timeout of a rank whose training step failed, in a crew of `size` ranks."""
        return min(self.longest, timedelta(seconds=max(AFTER_NO, size * PER_RANK)))

    def next_pause(self, size: int) -> timedelta:
        """Return the next wait between two checks for missing ranks, in a job of `size` ranks. Each call doubles it."""
        self._pause = min(self.longest.total_seconds(), max(FIRST_PAUSE, size * PER_RANK, 2 * self._pause))
        return timedelta(seconds=self._pause)
