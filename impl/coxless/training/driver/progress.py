"""How far the job has come, as it is published in the store for ranks that come later."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import NamedTuple

from coxless._internal.reasons import Elsewhere
from coxless.errors import CollectiveError, CorruptStoreError, StoreUnreachableError
from coxless.protocol import keys
from coxless.protocol.notes import ENDED, FINISHED, LOOP_ENDED, REACHED
from coxless.protocol.values import parse_counter
from coxless.training.group.crew_interface import CrewLike

TELL_EVERY = 5.0
"""Minimum interval between progress reports, in seconds."""
WRITTEN_WITHIN = 1.0
"""How long (s) the training waits, once, until the store has the report that forbids beginning again."""


class Ending(NamedTuple):
    """How a loop, or the scripts of a crew, have ended."""

    position: int
    total: int
    """That of their last loop. It is above `position` after an early stop."""
    owner: int
    """The first participant."""
    roster: frozenset[int]
    """The ranks that ran the code after the last call."""

    @property
    def floor(self) -> int:
        """The position of a checkpoint that has the result. None has it after an early stop."""
        return self.position if self.position >= self.total else self.total + 1

    def is_owed_by(self, rank: int) -> bool:
        """Whether a new process of this rank has to run the code after the loop: a script may save on rank 0."""
        return rank in self.roster or rank == 0


class Progress:
    """Publishes and reads it. Reading raises CollectiveError while the store does not answer."""

    def __init__(self, crew: CrewLike) -> None:
        self._crew = crew
        self._told, self._told_at = 0, -TELL_EVERY

    def reached(self, position: int, mark: float) -> None:
        """Publish the position now and then, and as soon as it has passed a mark."""
        now = time.monotonic()
        passed = self._told <= mark < position
        if now - self._told_at >= TELL_EVERY or passed:
            self._told, self._told_at = position, now
            self._crew.publish(REACHED, str(position))
        with suppress(CollectiveError):  # it is written in the background, and this rank may die the next moment
            while passed and self._read(REACHED) != str(position) and time.monotonic() < now + WRITTEN_WITHIN:
                time.sleep(0.001)

    def finished(self, ending: Ending) -> None:
        """Publish that a loop has made all its updates."""
        self.ended(ending, LOOP_ENDED)
        self._crew.publish(FINISHED, str(ending.position))

    def furthest(self) -> int:
        """How far the training had come at least; 0 if nothing was published."""
        texts = {keys.published(name): self._read(name) for name in (REACHED, FINISHED)}
        return max(0 if text is None else parse_counter(key, text) for key, text in texts.items())

    def ended(self, ending: Ending, name: str = ENDED) -> None:
        """Publish that the scripts have ended."""
        mask = sum(1 << rank for rank in ending.roster)
        self._crew.publish(name, " ".join(f"{number:x}" for number in (*ending[:3], mask)))

    def ending(self, name: str = ENDED) -> Ending | None:
        """What `ended` has published."""
        text = self._read(name)
        if text is None:
            return None
        try:
            position, total, owner, mask = (int(word, 16) for word in text.split())
        except ValueError:
            raise CorruptStoreError(f"no member wrote {text[:60]!r} to the key {keys.published(name)!r}") from None
        return Ending(position, total, owner, frozenset(at for at in range(mask.bit_length()) if mask >> at & 1))

    def loop_ending(self, total: int) -> Ending | None:
        """What `finished` has published, if that loop has reached `total` and the training has not gone on since."""
        ending = self.ending(LOOP_ENDED)
        return ending if ending is not None and total <= ending.position == self.furthest() else None

    def _read(self, name: str) -> str | None:
        try:
            return self._crew.published(name)
        except StoreUnreachableError as error:
            raise CollectiveError(Elsewhere(f"how far the training has come is not known: {error}")) from None
