"""The progress of a launcher's transfers, for its log and for `coxless status`. No decision depends on it."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from coxless.protocol.text import printable

logger = logging.getLogger(__name__)

_SHOWN_AFTER, _LOGGED_AFTER, _LOGGED_EVERY = 2.0, 10.0, 60.0
"""Seconds."""


class Transfer:
    """One mirror, fetch, read or write. `blocks`: no rank trains until it ends."""

    def __init__(self, what: str, clock: Callable[[], float], *, blocks: bool) -> None:
        self.what, self.clock, self.blocks = what, clock, blocks
        self.done = self.total = 0
        self.began = clock()
        self.log_at = self.began + (_LOGGED_AFTER if blocks else _LOGGED_EVERY)

    def __str__(self) -> str:
        seconds = self.clock() - self.began
        if not self.done:
            return f"{self.what}: no byte after {seconds:.0f} s"
        scale, unit = (2**30, "GiB") if max(self.total, self.done) >= 2**30 else (2**20, "MiB")
        if not self.total:
            return f"{self.what}: {self.done / scale:.1f} {unit} in {seconds:.0f} s so far"
        left = f"about {seconds * (self.total / self.done - 1):.0f} s left" if self.done < self.total else "finishing"
        return f"{self.what}: {self.done / scale:.1f} of {self.total / scale:.1f} {unit}, {left}"


_current: ContextVar[Transfer | None] = ContextVar("transfer", default=None)


def expect(size: int) -> None:
    """This thread's transfer has so many bytes left."""
    if (transfer := _current.get()) is not None:
        transfer.total = transfer.done + size


def count(size: int) -> None:
    """This thread's transfer has moved so many more bytes."""
    if (transfer := _current.get()) is not None:
        transfer.done += size
        if (now := transfer.clock()) >= transfer.log_at:
            transfer.log_at = now + _LOGGED_EVERY
            logger.warning("this machine %s", printable(str(transfer)))


class Meter:
    """The running transfers of one launcher."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._running: list[Transfer] = []
        self.reads: dict[int, Transfer] = {}
        """By rank, until it has loaded its savepoint."""

    @contextmanager
    def transfer(self, what: str, *, blocks: bool) -> Iterator[None]:
        """Within the block, `expect` and `count` concern this transfer. what: follows "this machine"."""
        self._running.append(transfer := Transfer(what, self._clock, blocks=blocks))
        token = _current.set(transfer)
        try:
            yield
        finally:
            _current.reset(token)
            self._running.remove(transfer)

    @contextmanager
    def read(self, rank: int) -> Iterator[None]:
        """Within the block, `count` adds to a rank's reads. It asks piece by piece, so their total is not known."""
        what = f"reads the savepoint for rank {rank} from other machines"
        token = _current.set(self.reads.setdefault(rank, Transfer(what, self._clock, blocks=True)))
        try:
            yield
        finally:
            _current.reset(token)

    def long_ones(self) -> list[Transfer]:
        """Those that are worth showing."""
        running = *self._running, *self.reads.values()
        return [each for each in running if self._clock() - each.began >= _SHOWN_AFTER]
