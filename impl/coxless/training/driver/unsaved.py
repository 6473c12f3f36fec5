"""Marker files for final checkpoints that are not saved. The launcher then keeps its rescue folder, and fails."""

import math
from contextlib import suppress
from pathlib import Path

_PREFIX = ".unsaved-"


class UnsavedMarks:
    """The markers in a rescue folder: one file for each global step, so that removing an old one spares a new one."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def add(self, position: int) -> None:
        """Mark the checkpoint of this global step as not saved. Raises OSError."""
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"{_PREFIX}{position}").touch()

    def positions(self) -> list[int]:
        """Return the marked global steps in ascending order. Raises OSError."""
        names = (each.name.removeprefix(_PREFIX) for each in self._folder.glob(f"{_PREFIX}*"))
        return sorted(map(int, filter(str.isdecimal, names)))

    def withdraw(self, saved: float = math.inf) -> None:
        """Delete the markers up to the global step `saved`; by default all."""
        with suppress(OSError):
            for position in self.positions():
                if position <= saved:
                    (self._folder / f"{_PREFIX}{position}").unlink(missing_ok=True)
