"""A real folder as the file system that all machines share, with the faults of a file server."""

import errno
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Any

from coxless.storage import files
from coxless_traces.savepoints.simulation.lan import Lan, Machine

SHARED = "shared"
"""The name of the mount point. All other paths are on local disks."""
_FLAWS = ("lost reply", "error at close", "short file", "", "", "")
"""What a write to a flaky disk may meet."""


class Storage:
    """Faults strike where the library lists a folder, reads a record or creates a file."""

    def __init__(self, lan: Lan) -> None:
        self._lan, self._scheduler = lan, lan.scheduler
        self._until: dict[tuple[str, Machine | None], float] = {}
        self._cached: dict[Machine | None, dict[Path, list[str]]] = {}
        """What a machine with stale listings sees in each folder."""

    def standins(self) -> list[tuple[object, object]]:
        """What the library has to find in place of its own."""
        return [
            (files.names_in, partial(self._access, partial(self._names_in, files.names_in), False)),
            (files._entries, partial(self._access, partial(self._entries, files._entries), False)),
            (files.read_metadata, partial(self._access, files.read_metadata, False)),
            (files.writing, partial(self._access, partial(self._writing, files.writing), True)),
        ]

    def strike(self, kind: str, machine: Machine | None, until: float) -> None:
        """machine: None for all."""
        if kind == "stale listing":
            tree = os.walk(Path(tempfile.gettempdir(), SHARED))
            self._cached[machine] = {Path(folder): [*folders, *names] for folder, folders, names in tree}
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

    def _stale_names(self, folder: Path) -> list[str] | None:
        if self._cached and self._left("stale listing") > 0:
            return self._cached[self._lan.here].get(folder)
        return None

    def _names_in(self, real: Callable[[Path], list[str]], folder: Path) -> list[str]:
        stale = self._stale_names(folder)
        return sorted(real(folder) if stale is None else stale)

    def _entries(self, real: Callable[[Path], dict[str, int | None]], folder: Path) -> dict[str, int | None]:
        stale = self._stale_names(folder)
        return {name: size for name, size in sorted(real(folder).items()) if stale is None or name in stale}

    @contextmanager
    def _writing(self, real: Callable[..., Any], path: Path, *arguments: Any) -> Iterator[IO[bytes]]:
        is_flaky = SHARED in path.parts and self._left("flaky disk") > 0
        flaw = self._scheduler.random.choice(_FLAWS) if is_flaky else ""
        with real(path, *arguments) as file:
            yield file
            if flaw == "short file":
                file.truncate(file.tell() // 2)
            elif flaw == "error at close":
                raise OSError(errno.EIO, os.strerror(errno.EIO))
        if flaw == "lost reply":
            raise OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
