"""A real folder as the file system that all machines share, with the faults of a file server."""

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from coxless.savepoints.checkpoints import files
from coxless_traces.simulation.loops.launchers.lan import Lan, Machine

SHARED = "shared"
"""The name of the mount point. All other paths are on local disks."""


class Storage:
    """Faults strike where the library lists a folder, reads a record or creates a file."""

    def __init__(self, lan: Lan) -> None:
        self._lan, self._scheduler = lan, lan.scheduler
        self._until: dict[tuple[str, Machine | None], float] = {}

    def standins(self) -> list[tuple[object, object]]:
        """What the library has to find in place of its own."""
        names_in = files.names_in
        return [
            (names_in, partial(self._access, lambda folder: sorted(names_in(folder)), False)),
            (files.read_metadata, partial(self._access, files.read_metadata, False)),
            (files._writing, partial(self._access, files._writing, True)),
        ]

    def strike(self, kind: str, machine: Machine | None, until: float) -> None:
        """machine: None for all."""
        self._until[kind, machine] = max(until, self._until.get((kind, machine), 0.0))

    def _left(self, kind: str) -> float:
        return max(self._until.get((kind, each), 0.0) for each in (None, self._lan.here)) - self._scheduler.now

    def _access(self, real: Callable[..., Any], writes: bool, path: Path, *arguments: object) -> Any:
        if self._until and SHARED in path.parts:
            self._scheduler.sleep(self._left("hang disk"))
            if self._left("slow disk") > 0:
                self._scheduler.sleep(self._scheduler.random.uniform(0.0, 1.0))
            if self._left("lose folder") > 0:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            if writes and self._left("full disk") > 0:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(path, *arguments)
