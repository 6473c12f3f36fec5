"""Counts failed attempts and skipped updates, and ends the training after too many."""

from __future__ import annotations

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
    """Returns the first line of an error message."""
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
            most: After this number of failed attempts `begins` raises an error.
            timeout: How long a collective may take.
        """
        self._most = most
        self._timeout = timeout
        self._position = -1
        self._participants: tuple[object, ...] = ()
        self._count = 0
        self._since = 0.0
        self._reason = ""
        self._pending = False
        self._retried_at = -1
        self._void = 0

    def took(self, position: int, iteration: IterationLike, seconds: float) -> tuple[str, str] | None:
        """Warns if the loop body has outlasted the collective timeout, and then returns a key and text to publish."""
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
        """Logs why an attempt failed on this rank, and keeps the reason for a later AttemptsFailedError."""
        self._reason = reason
        # Single failures are normal. Several at one position are probably not caused by the network.
        level = logging.INFO if self._count + 1 < TOLERATED else logging.WARNING
        happened(
            "attempt_failed",
            logger,
            level,
            "iteration %d, attempt %d at position %d failed here: %s",
            iteration.number,
            self._count + 1,
            position,
            reason,
            rank=iteration.participants[iteration.index].rank,
            iteration=iteration.number,
            position=position,
            reason=reason,
        )

    def failed(self) -> None:
        """Counts the present attempt as failed, unless `excuse` was called for it."""
        self._count += self._pending
        self._pending = False

    @property
    def attempt(self) -> int:
        """The number of the present attempt with these ranks at this global step, counted from 1."""
        return self._count + 1

    def pause(self, longest: float) -> float:
        """Returns the seconds to back off after the present attempt has failed, at most `longest`; 0 after the last."""
        return backoff(self.attempt, longest) if self._pending and self.attempt < self._most else 0.0

    def forget(self) -> None:
        """Resets the count at the next attempt. Call it when this rank rejoins, since the others reset theirs then."""
        self._participants = ()

    def excuse(self) -> None:
        """Exempts the present iteration from the count, since it is spent on ranks that restart."""
        self._pending = False

    def retries(self, position: int) -> bool:
        """Returns True at the first call for each global step: an update with NaN gradients is retried once."""
        retries, self._retried_at = self._retried_at != position, position
        return retries

    @property
    def is_void(self) -> bool:
        """Whether the last update was skipped."""
        return self._void > 0

    def void(self, position: int, reason: str | None, advice: str = "") -> None:
        """Counts and logs an update that is skipped for `reason`. None stands for a good one, and resets the count.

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
        """Checks the budget before an attempt. Another position or other participants reset the count of failures.

        `published` reads other ranks' reports from the store, for the error message.

        Raises:
            AttemptsFailedError: The budget is used up. It is then reset, for a later loop.
        """
        participants = tuple(iteration.participants)
        if (position, participants) != (self._position, self._participants):
            self._position, self._participants, self._count = position, participants, 0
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
