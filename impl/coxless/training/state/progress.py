"""Logs the progress of a transfer that is long or large. The training stands still meanwhile."""

import logging
import time
from collections.abc import Sequence
from typing import NamedTuple

from coxless._internal.words import listed, span

logger = logging.getLogger(__name__)

LARGE = 4 << 30
"""A transfer of at least this many bytes is logged before it begins."""
LONG = 3.0
"""Seconds. A transfer that ends sooner is not logged, unless it is large."""
SHORTEST_PAUSE, LONGEST_PAUSE = 5.0, 300.0
"""Seconds between two log lines. Within these limits the pause is half of the time so far."""
SENDING = "{} of the state go from {} to {}"
COMPARING = "{} of the state on {} are compared with those on {}"


class Parties(NamedTuple):
    """The senders and the receivers of a transfer, by their indices in the process group."""

    sources: Sequence[int]
    receivers: Sequence[int]
    ranks: Sequence[int] | None = None
    """The global rank for each group index; None if not known."""

    def named(self, indices: Sequence[int]) -> str:
        """Return the ranks with these group indices in words, such as "ranks 0, 1", for a log message."""
        word, numbers = ("participant", indices) if self.ranks is None else ("rank", [self.ranks[at] for at in indices])
        return f"{word}{'s' * (len(numbers) > 1)} {listed([*map(str, sorted(numbers))])}"


class Progress:
    """Logs the progress of one phase of a transfer. It uses warnings, since a script may not configure logging."""

    def __init__(self, what: str, total: int, parties: Parties, index: int) -> None:
        """Starts timing one phase of a state transfer, and logs at once if `total` is at least `LARGE`.

        Args:
            what: The phase, as the template of its log message: SENDING or COMPARING.
            total: The bytes to send or compare.
            parties: The senders and the receivers. Only the first of each logs.
            index: This rank's index in the process group.
        """
        self.total = total
        self._what, self._parties = what, parties
        self._logs = bool(parties.receivers) and index in (parties.sources[0], parties.receivers[0])
        self._began, self._due, self._has_spoken = time.monotonic(), 0.0 if total >= LARGE else LONG, False
        self.note(0)

    def note(self, done: int) -> None:
        """Logs that `done` bytes are finished so far, if this rank logs and the pause before its next line is over.

        The end of the phase is logged without a pause if there was an earlier line.
        """
        seconds = time.monotonic() - self._began
        if self._logs and (seconds >= self._due or (self._has_spoken and done == self.total)):
            parties = self._parties
            what = self._what.format(
                _size(self.total), parties.named(parties.sources), parties.named(parties.receivers)
            )
            logger.warning("the training waits while %s%s", what, _how_far(done, self.total, seconds))
            self._due = seconds + min(max(seconds / 2, SHORTEST_PAUSE), LONGEST_PAUSE)
            self._has_spoken, self._logs = True, done < self.total


def _how_far(done: int, total: int, seconds: float) -> str:
    if not (done and seconds):
        return ""
    rate = done / seconds
    left = f", about {span((total - done) / rate)} left" if done < total else ""
    return f": {100 * done // total} % after {span(seconds)}, at {_size(rate)}/s{left}"


def _size(nbytes: float) -> str:
    power = min(max((int(nbytes).bit_length() - 1) // 10, 1), 4)
    return f"{nbytes / 1024**power:.1f} {'KMGT'[power - 1]}iB"
