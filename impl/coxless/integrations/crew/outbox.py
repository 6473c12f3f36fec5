"""Writes logs and files on one rank after a commit, and on its successor if that rank dies first."""

import time
from collections.abc import Callable
from contextlib import suppress

from coxless.errors import StoreUnreachableError
from coxless.protocol.notes import OUTPUT
from coxless.training.trainer import CrewLike

type Write = Callable[[], object]
_PATIENCE = 1.0


class Outbox:
    """The output of the last transaction. All ranks put in the same, and the writer tells the store how far it is."""

    def __init__(self, crew: CrewLike) -> None:
        self._crew = crew
        self._held: list[Write] = []
        self._position = self._commit = -1
        self._is_writer = False

    def begin(self, position: int, *, is_writer: bool) -> None:
        """Begin the output of the commit that has led to `position`."""
        self._held, self._position, self._is_writer = [], position, is_writer
        self._commit = self._crew.iteration.number

    def put(self, write: Write, *, is_written: bool = False) -> None:
        """Call `write` on the writer, unless it `is_written` already. Keep it on the others."""
        self._held.append(write)
        if self._is_writer:
            if not is_written:
                write()
            self._mark(f"{self._commit} {len(self._held)}")

    def _mark(self, text: str) -> None:
        """Wait briefly until the store has the mark. A death before that would repeat the line."""
        self._crew.publish(OUTPUT, text)
        deadline = time.monotonic() + _PATIENCE
        with suppress(StoreUnreachableError):
            while self._crew.published(OUTPUT) != text and time.monotonic() < deadline:
                time.sleep(_PATIENCE / 5000)

    def has_written(self, position: int) -> bool:
        """Whether this rank has written all output of the commit that has led to `position`."""
        return self._is_writer and self._position == position

    def take_over(self, position: int) -> None:
        """Become the writer, and write what the last one is not known to have written."""
        rest = self._held if self._position == position else []
        self._held, self._position, self._is_writer = [], position, True
        commit, done = "", "0"
        with suppress(StoreUnreachableError):  # a repeated line is better than a missing one
            commit, _, done = (self._crew.published(OUTPUT) or "" if rest else "").partition(" ")
        for number, write in enumerate(list(rest)):
            self.put(write, is_written=commit == str(self._commit) and number < int(done))
