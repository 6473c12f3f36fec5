"""Marks in a rescue folder for the positions that the user's folder lacks. The launcher then keeps it, and fails."""

import math
from contextlib import suppress
from pathlib import Path

_PREFIX = ".unsaved-"


class UnsavedMarks:
    """One file for each position, so that a thread or a rank which withdraws an old mark cannot delete a new one."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def add(self, position: int) -> None:
        """Raises OSError."""
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"{_PREFIX}{position}").touch()

    def positions(self) -> list[int]:
        """Those that are marked, in order. Raises OSError."""
        names = (each.name.removeprefix(_PREFIX) for each in self._folder.glob(f"{_PREFIX}*"))
        return sorted(map(int, filter(str.isdecimal, names)))

    def withdraw(self, saved: float = math.inf) -> None:
        """Delete the marks that a checkpoint of this position covers."""
        with suppress(OSError):
            for position in self.positions():
                if position <= saved:
                    (self._folder / f"{_PREFIX}{position}").unlink(missing_ok=True)
