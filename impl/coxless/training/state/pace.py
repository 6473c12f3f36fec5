"""Cuts a transfer into collectives that are short however slow the link is.

So none of them times out, and there is progress to show. All participants take part in each, and agree on the size.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

from coxless.training.group.agreement import exchange_rows
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.progress import Progress

SMALLEST_QUANTUM, FIRST_QUANTUM, LARGEST_QUANTUM = 16 << 10, 256 << 10, 16 << 20
"""Bytes in one collective."""
SLOWEST_LINK = 64 << 10
"""Bytes per second that the first collective counts on."""
LONGEST_COLLECTIVE = 16.0
"""Seconds. A longer timeout does not make the collectives any longer."""
_FIRST_RUN, _LONGEST_RUN = 2, 16
"""Collectives between two agreements. Their number doubles."""


class Pace:
    """One participant's end of a transfer. It keeps two collectives pending, so that the link never idles."""

    def __init__(
        self,
        group: EpochGroup,
        device: torch.device | str,
        progress: Progress,
        quantum: int = FIRST_QUANTUM,
        wants: Callable[[], bool] = lambda: True,
    ) -> None:
        """quantum: bytes of the first collective. wants: says whether this participant has a use for more."""
        self.quantum = quantum
        """Bytes of the next collective at most."""
        self.is_wanted = True
        """False once all have agreed that nobody has a use for more."""
        self._group, self._device, self._progress, self._wants = group, device, progress, wants
        self._started, self._carried, self._slowest = 0, 0, 0.0
        self._run = self._left = _FIRST_RUN
        self._arrived: Callable[[], object] | None = None

    def carry(self, nbytes: int, start: Callable[[slice], object], arrived: Callable[[], object]) -> None:
        """Moves some bytes, in one collective unless they are more than `quantum`.

        Args:
            nbytes: How many.
            start: Starts the collective for a part of them.
            arrived: Called when all of them are there, which is within the next `carry` or `finish` at the latest.
        """
        first = 0
        while first < nbytes:
            size, began = min(self.quantum, nbytes - first), time.monotonic()
            start(slice(first, first + size))
            self._group.finish_earlier()
            self._slowest = max(self._slowest, time.monotonic() - began)
            self._completed()
            first, self._started, self._carried = first + size, self._started + size, max(self._carried, size)
            self._left -= 1
            if self._left <= 0 and self._progress.total - self._started > self.quantum:
                self._agree()
        self._arrived = arrived

    def finish(self) -> None:
        """Waits for all that was started."""
        began = time.monotonic()
        self._group.finish()
        self._slowest = max(self._slowest, time.monotonic() - began)
        self._completed()

    def _completed(self) -> None:
        self._group.progressed()
        self._progress.note(self._started)
        arrived, self._arrived = self._arrived, None
        if arrived is not None:
            arrived()

    def _agree(self) -> None:
        """Agrees on the size of the next collectives, by how long the last ones took."""
        self.finish()
        share = self._slowest / min(self._group.timeout, LONGEST_COLLECTIVE)
        rows, _ = exchange_rows(self._group, [share, self._wants()], device=self._device)
        self.quantum = next_quantum(self.quantum, self._carried, max(share for share, _ in rows))
        self.is_wanted = any(wants for _, wants in rows)
        self._carried, self._slowest = 0, 0.0
        self._run = self._left = min(2 * self._run, _LONGEST_RUN)


def first_quantum(timeout: float) -> int:
    """Bytes that even a very slow link carries in a few seconds, and within the timeout (s) of a collective."""
    return min(max(int(timeout * SLOWEST_LINK), SMALLEST_QUANTUM), FIRST_QUANTUM)


def next_quantum(quantum: int, carried: int, share: float) -> int:
    """Bytes of the next collectives, so that they take an eighth of the time that they may.

    Args:
        quantum: What the last ones were allowed to carry.
        carried: What the largest of them did carry.
        share: Of that time, what the slowest of them has taken.
    """
    fitting = int(carried / max(8 * share, 1 / 16))
    return min(max(fitting, quantum if 8 * share <= 1 else SMALLEST_QUANTUM), LARGEST_QUANTUM)
