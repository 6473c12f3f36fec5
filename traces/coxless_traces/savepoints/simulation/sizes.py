"""States of real sizes. The slots stay tiny: each of their bytes stands for megabytes, and takes that long."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, Self
from unittest.mock import patch

from coxless.savepoints.checkpoints import stored_slots
from coxless.storage import files
from coxless_traces.simulation.machine.scheduler import Scheduler

EVERY = 25
"""One seed in so many has a real size. Its run lasts about twenty times as long."""
STRETCH = 10
"""Its steps, and the times between its faults, are so many times as long."""
PIECE = 512
"""Real bytes between two signs of progress."""
_SENT, _STORED = 21_000, 38_000
"""The real bytes of a rank in a mirror, and in a checkpoint."""
_COPY, _LOCAL_DISK = 200.0, 4.0
"""GB/s."""


class Size(NamedTuple):
    """The state of one machine."""

    gigabytes: int
    mirror: float
    """Seconds, and so is `upload`."""
    upload: float
    has_room: bool
    """A third copy fits into memory."""

    @classmethod
    def of(cls, seed: int) -> Self | None:
        chance = random.Random(f"size {seed}")
        drawn = cls(chance.randint(40, 400), chance.uniform(45, 75), chance.uniform(480, 720), chance.random() < 0.5)
        return drawn if seed % EVERY == EVERY - 1 else None

    @property
    def pause(self) -> float:
        return self.gigabytes / _COPY

    @property
    def grace(self) -> float:
        """Enough for some steps and one mirror, but not for two mirrors or an upload."""
        return self.mirror + 40.0

    def seconds_per_byte(self, ranks: int) -> float:
        """Of a mirror between machines with so many ranks."""
        return self.mirror / (_SENT * ranks)


@contextmanager
def slow_storage(size: Size, ranks: int, scheduler: Scheduler) -> Iterator[None]:
    """Within the block, checkpoints take the time of that size. ranks: of a machine."""
    writing, open_verified = files.writing, stored_slots.open_verified

    @contextmanager
    def write_slowly(path: Path, *arguments: Any) -> Iterator[Any]:
        seconds = (size.gigabytes / _LOCAL_DISK if "rescue" in path.parts else size.upload) * (path.suffix == ".slot")

        def write(piece: memoryview) -> int:
            scheduler.sleep(seconds * len(piece) / (_STORED * ranks))
            return file.write(piece)

        with writing(path, *arguments) as file:
            yield SimpleNamespace(write=write)

    def read_slowly(
        path: Path, expected: files.Checksum, allocate: Callable[[int], int], progress: Callable[[], None]
    ) -> int:
        def wait() -> None:
            scheduler.sleep(size.upload / 2 * PIECE / (_STORED * ranks))
            progress()

        return open_verified(path, expected, allocate, wait)

    with (
        patch.multiple(files, PIECE_BYTES=PIECE, writing=write_slowly),
        patch.object(stored_slots, "open_verified", read_slowly),
    ):
        yield
