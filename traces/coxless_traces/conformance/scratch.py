"""The folder in which the library writes during a replay."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_IN_MEMORY = "/dev/shm"


@contextmanager
def scratch_folder() -> Iterator[Path]:
    """Yield a temporary folder, in memory if possible: on a disk the flushes would take most of the time."""
    parent = _IN_MEMORY if os.access(_IN_MEMORY, os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="coxless-replay-", dir=parent) as name:
        yield Path(name)
