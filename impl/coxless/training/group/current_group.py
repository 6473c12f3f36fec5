"""The process group of the present epoch: made when its participants meet, dropped when they part."""

from __future__ import annotations

import weakref
from datetime import timedelta

from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.group.epoch_group import Cleaner, EpochGroup, MakeBackend, Watch, open_group
from coxless.training.group.pending_work import Background


class CurrentGroup:
    """Makes and drops the process groups of a crew, one after the other."""

    def __init__(self, crew: CrewLike, *, backend: str | MakeBackend, timeout: timedelta, watch: Watch) -> None:
        """Nothing is made yet.

        Args:
            crew: The ranks that meet.
            backend: See `open_group`.
            timeout: How long a collective may take.
            watch: Says why a collective cannot complete, or None.
        """
        self.group: EpochGroup | None = None
        """None before the first meeting, and after the participants have parted."""
        self.met: IterationLike | None = None
        """The iteration in which the group was made, or was meant to be."""
        self._crew = crew
        self._backend = backend
        self._timeout = timeout
        self._watch = watch
        self._background = Background()
        self._cleaner = Cleaner(crew.store)
        weakref.finalize(self, self._background.end, self._cleaner.close).atexit = False

    def covers(self, iteration: IterationLike) -> bool:
        """Whether the group of this iteration's epoch is there. Raises RuntimeError for one that has failed."""
        if self.met is None or self.met.epoch != iteration.epoch:
            return False
        if self.group is None or self.group.closed:
            raise RuntimeError(f"the group of epoch {iteration.epoch} failed, and yet the crew kept the epoch")
        return True

    def meet(self, iteration: IterationLike) -> EpochGroup:
        """Makes the group of an iteration's participants. Raises CollectiveError."""
        self.met = iteration
        self.group = open_group(
            self._crew.store,
            _meeting(iteration),
            iteration.index,
            len(iteration.participants),
            watch=self._watch,
            background=self._background,
            backend=self._backend,
            timeout=self._timeout,
        )
        return self.group

    def part(self, successor: IterationLike) -> None:
        """Drops the group, and deletes what it left in the store."""
        if self.group is not None:
            self.group.close()
        self.group, met, self.met = None, self.met, None
        if met is None or len(met.participants) == 1:
            return
        name, gone = _meeting(met), {met.index}
        remaining = [index for index, member in enumerate(met.participants) if member in successor.participants]
        if remaining and remaining[0] == met.index:
            # The first that remains also deletes the keys of those that have gone.
            gone |= set(range(len(met.participants))) - set(remaining)
        self._background.call(lambda: self._cleaner.delete(name, gone, backend=self._backend))

    def flush(self, timeout: float) -> None:
        """Waits until the keys are deleted, at most so long (s)."""
        self._background.flush(timeout=timeout)


def _meeting(iteration: IterationLike) -> str:
    """The name under which the participants of an iteration meet.

    They may meet again in the same epoch, for another call of `steps`. Then they must not find the old addresses.
    """
    return f"{iteration.epoch}:{iteration.number}"
