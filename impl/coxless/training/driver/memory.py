"""Lets a launcher remember that its job has trained, since the store can be lost together with all ranks."""

import os
import zlib
from collections import Counter
from contextlib import suppress
from pathlib import Path

from torch.distributed import FileStore, Store

from coxless.protocol.variables import path_variable
from coxless.runtime.config import RESCUE
from coxless.runtime.run_identity import is_made_up
from coxless.stores.torch_stores import base_of

_trainers: Counter[str] = Counter()


class Memory:
    """A file in the launcher's folder, which says that the job has come too far to begin again."""

    def __init__(self, run: str, store: Store) -> None:
        run = "" if is_made_up(run) else run  # in a new store the ranks make up another name
        if isinstance(base := base_of(store), FileStore):  # it does not move, and a script may have one for each crew
            run += f" {base.path}"
        _trainers[run] += 1  # a restarted script makes its trainers in the same order
        folder, name = path_variable(RESCUE, os.environ), f".reached-{zlib.crc32(run.encode()):08x}-{_trainers[run]}"
        self._file = Path(folder, name) if folder else None
        self.is_written = self._file is None

    def write(self, position: int) -> None:
        """Note that the job has reached this global step. A failure is ignored, since the store has it too."""
        self.is_written = True
        if self._file is not None:
            with suppress(OSError):
                self._file.parent.mkdir(mode=0o700, exist_ok=True)
                with self._file.open("x") as file:  # the first rank of this machine does
                    file.write(str(position))

    def read(self) -> int:
        """Return the global step that a rank of this launcher has noted, or 0."""
        with suppress(OSError, ValueError):
            return int(self._file.read_text()) if self._file else 0
        return 0
