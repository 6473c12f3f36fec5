"""Splits a state transfer into collectives whose size adapts to the speed of the link.

That way no collective times out, and there is progress to log. All ranks take part in each, and agree on its size.
"""

import time
from collections.abc import Callable

import torch

from coxless.training.group.agreement import exchange_rows
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.progress import Progress

SMALLEST_QUANTUM, FIRST_QUANTUM, LARGEST_QUANTUM = 16 << 10, 256 << 10, 16 << 20
"""Limits and first value of the *quantum*, the most bytes in one collective."""
SLOWEST_LINK = 64 << 10
"""The speed, in bytes per second, that the first collective assumes."""
LONGEST_COLLECTIVE = 16.0
"""In seconds. A collective timeout above this does not make the collectives any larger."""
_FIRST_RUN, _LONGEST_RUN = 2, 16
"""The first and the largest number of collectives between two agreements on their size. It doubles each time."""


class Pace:
    """Runs a state transfer as collectives of adaptive size. Two are kept pending, so that the link never idles."""

    def __init__(
        self,
        group: EpochGroup,
        device: torch.device | str,
        progress: Progress,
        quantum: int = FIRST_QUANTUM,
        wants: Callable[[], bool] = lambda: True,
    ) -> None:
        """Prepares this rank's side of a state transfer that is split into collectives of adaptive size.

        Args:
            group: The process group.
            device: The device on which the backend takes tensors.
            progress: Has the transfer's total size, and logs its progress.
            quantum: The most bytes in each of the first collectives.
            wants: Returns whether this rank still needs data. The ranks exchange this from time to time. If none does,
                `is_wanted` becomes False, so that the caller can stop early.
        """
        self.quantum = quantum
        """The most bytes in the next collective."""
        self.is_wanted = True
        """False once the ranks have agreed that none of them needs more data."""
        self._group, self._device, self._progress, self._wants = group, device, progress, wants
        self._started, self._carried, self._slowest = 0, 0, 0.0
        self._run = self._left = _FIRST_RUN
        self._arrived: Callable[[], object] | None = None

    def carry(self, nbytes: int, start: Callable[[slice], object], arrived: Callable[[], object]) -> None:
        """Transfers `nbytes` bytes, in collectives of at most `self.quantum` bytes. The last may still be pending.

        Args:
            nbytes: The number of bytes: above 0, and the same on all ranks, which must all call this.
            start: Starts the asynchronous collective for a slice of these bytes.
            arrived: Called after all these bytes have arrived, during the next `carry` or `finish`.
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
        """Waits for all started collectives, and calls the `arrived` callback that the last `carry` was given."""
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
        """Agrees with all ranks on the size of the next collectives, and on whether any rank still needs data.

        The size follows from how long the slowest of the last collectives took.
        """
        self.finish()
        share = self._slowest / min(self._group.timeout, LONGEST_COLLECTIVE)
        rows, _ = exchange_rows(self._group, [share, self._wants()], device=self._device)
        self.quantum = next_quantum(self.quantum, self._carried, max(share for share, _ in rows))
        self.is_wanted = any(wants for _, wants in rows)
        self._carried, self._slowest = 0, 0.0
        self._run = self._left = min(2 * self._run, _LONGEST_RUN)


def first_quantum(timeout: float) -> int:
    """Returns the most bytes in a transfer's first collective: what `SLOWEST_LINK` carries in `timeout` seconds.

    The result is clamped to between `SMALLEST_QUANTUM` and `FIRST_QUANTUM`.
    """
    return min(max(int(timeout * SLOWEST_LINK), SMALLEST_QUANTUM), FIRST_QUANTUM)


def next_quantum(quantum: int, carried: int, share: float) -> int:
    """Returns the most bytes in each of the next collectives, aiming at an eighth of the time limit for each.

    Args:
        quantum: The size limit of the last collectives, in bytes.
        carried: The bytes in the largest of them.
        share: The slowest one's duration over the time limit: the timeout, or `LONGEST_COLLECTIVE` if that is less.
    """
    fitting = int(carried / max(8 * share, 1 / 16))
    return min(max(fitting, quantum if 8 * share <= 1 else SMALLEST_QUANTUM), LARGEST_QUANTUM)
