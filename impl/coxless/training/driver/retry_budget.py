"""Counts failed attempts and skipped updates, and ends the training after too many."""

import logging
import time
from collections.abc import Callable
from datetime import timedelta

from coxless.errors import AttemptsFailedError, NoProgressError, StoreUnreachableError
from coxless.events import happened
from coxless.protocol.notes import RAISED, SLOW
from coxless.protocol.text import decode_text, printable
from coxless.training.group.crew_interface import IterationLike
from coxless.training.health.verdict import backoff

logger = logging.getLogger(__name__)

TOLERATED = 3
"""From this failed attempt at one global step on, each is logged as a warning instead of as information."""


def first_line(error: Exception) -> str:
    """Returns the first line of an error message, cut to 500 characters."""
    return str(error).partition("\n")[0][:500]


class RetryBudget:
    """Counts the failed attempts at one global step with the same ranks, and the skipped updates in a row.

    A change of the participants resets the count, since training is made to survive that. If attempts fail again and
    again with the same participants, another attempt will not help. One example is an evaluation that takes longer
    than the others wait.
    """

    def __init__(self, most: int, timeout: timedelta) -> None:
        """Starts with no failed attempts.

        Args:
            most: The training ends with an error after this many failed attempts at one global step with the same
                participants, or this many skipped updates in a row.
            timeout: The collectives' timeout. It is not enforced here: `took` warns of a loop body that takes longer.
        """
        self._most, self._timeout = most, timeout
        self._place: tuple[int, tuple[object, ...]] | None = None  # the global step and the participants of the count
        self._count, self._since, self._reason = 0, 0.0, ""
        self._pending = False  # whether the present attempt counts if it fails
        self._retried_at = -1  # the last global step whose gradients were not finite
        self._void = 0  # the skipped updates in a row

    def took(self, position: int, iteration: IterationLike, seconds: float) -> tuple[str, str] | None:
        """Warn if `seconds`, the duration of the loop body at global step `position`, exceeds the collectives' timeout.

        After a warning, return (store key, text) for the caller to publish to the other ranks. Otherwise return None.
        """
        limit = self._timeout.total_seconds()
        if seconds <= limit:
            return None
        rank = iteration.participants[iteration.index].rank
        told = (
            f"the loop body of rank {rank} took {seconds:.1f} s at position {position}, and the others wait {limit:g} s"
        )
        logger.warning("%s: unless all ranks take so long, give DataParallel a longer timeout", told)
        return SLOW, told

    def failed_here(self, position: int, iteration: IterationLike, reason: str) -> None:
        """Log why an attempt at global step `position` failed on this rank, and keep that for AttemptsFailedError."""
        self._reason = reason
        # Single failures are normal. Several at one global step are probably not caused by the network.
        level = logging.INFO if self.attempt < TOLERATED else logging.WARNING
        rank, number = iteration.participants[iteration.index].rank, iteration.number
        message = "iteration %d, attempt %d at position %d failed here: %s"
        details = {"iteration": number, "position": position, "reason": reason}
        happened("attempt_failed", logger, level, message, number, self.attempt, position, reason, rank=rank, **details)

    def failed(self) -> None:
        """Count the present attempt at a step as failed, unless it is counted already, or `excuse` has exempted it."""
        self._count += self._pending
        self._pending = False

    @property
    def attempt(self) -> int:
        """The number of the present attempt at this global step with the same participants, counted from 1."""
        return self._count + 1

    def pause(self, longest: float) -> float:
        """Return the seconds to back off after the present attempt has failed, at most `longest`.

        Return 0 after the last allowed attempt, and after one that does not count as a failure.
        """
        return backoff(self.attempt, longest) if self._pending and self.attempt < self._most else 0.0

    def forget(self) -> None:
        """Make the next `begins` reset the count of failed attempts.

        Call it when this rank rejoins the crew: the others see a change of participants then, and reset their counts.
        """
        self._place = None

    def excuse(self) -> None:
        """Keep the present attempt from counting as failed: it only waits for restarted ranks to join or catch up."""
        self._pending = False

    def claim_nan_retry(self, position: int) -> bool:
        """Return whether to retry the update at global step `position`, whose gradients are NaN or infinite.

        It allows one retry: the result is False if the previous call was for the same global step.
        """
        retries, self._retried_at = self._retried_at != position, position
        return retries

    @property
    def is_void(self) -> bool:
        """Whether the last optimizer update was skipped, since its gradients were missing or not finite."""
        return self._void > 0

    def record_update(self, position: int, reason: str | None, advice: str = "") -> None:
        """Record the outcome of the update at global step `position`: skipped for `reason`, or good if that is None.

        A skipped update is logged and counted. A good one resets the count.

        Raises:
            NoProgressError: Too many updates in a row were skipped. The message ends with `advice`.
        """
        self._void = 0 if reason is None else self._void + 1
        if self._void >= self._most:
            self._void = 0
            told = f"position {position}: {self._most} updates in a row trained nothing: {reason}"
            raise NoProgressError(f"{told}. {advice}" if advice else told)
        if reason is not None:
            message = "the update at position %d is skipped: %s"
            happened("update_skipped", logger, logging.WARNING, message, position, reason, position=position)

    def begins(self, position: int, iteration: IterationLike, published: Callable[[str], str | None]) -> None:
        """Begin an attempt at global step `position`, unless too many have failed there with the same participants.

        Another global step, or other participants in `iteration`, reset the count of failures. `published` reads other
        ranks' reports from the store, for the error message.

        Raises:
            AttemptsFailedError: Too many attempts have failed. The count is then reset, for a later loop.
        """
        if (place := (position, iteration.participants)) != self._place:
            self._place, self._count = place, 0
            self._since, self._reason = time.monotonic(), "it failed on another rank"
        self._pending = self._count < self._most
        if self._pending:
            return
        count, self._count = self._count, 0  # a new call of `steps` may try as often again
        try:
            slow, raised = published(SLOW), published(RAISED)
        except StoreUnreachableError:
            slow = raised = None
        told = self._reason
        raised = raised and decode_text(raised)
        if raised is not None and f" at position {position}: " in raised and raised not in told:
            told += f". The last error in a loop body was on {raised}"
        ranks = ", ".join(str(member.rank) for member in iteration.participants)
        raise AttemptsFailedError(
            f"position {position}: {count} attempts in {time.monotonic() - self._since:.0f} s failed with the same "
            f"participants, ranks {ranks}; the last one: {printable(told)}"
            + (f". {printable(slow)}: give DataParallel a longer timeout" if slow else "")
        )
