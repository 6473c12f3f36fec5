"""The launcher's side of the ledger: it keeps the file, and acts on what the ranks have found."""

import json
import logging
import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from coxless.launcher.source_snapshot import SOURCE_SNAPSHOT
from coxless.launcher.source_snapshot.inputs import digest_of, may_go_on, sample_of
from coxless.launcher.source_snapshot.ledger import Fact, Launch, Ledger
from coxless.protocol.text import printable

logger = logging.getLogger(__name__)


class LedgerKeeper:
    """The supervisor's thread calls its methods."""

    def __init__(self, file: Path, programs: Iterable[str]) -> None:
        """programs: files that a rank runs outside of Python, such as a shell script. Raises OSError."""
        self._file, self._began, self._warned = file, time.time(), 0
        self._held = file.open("x+b")  # in a job of weeks something may clean up the temporary folder
        self.ledger = Ledger(str(file))
        self._programs: list[str] = []
        for path in map(os.path.abspath, programs):
            with suppress(OSError):
                if (text := sample_of(path)) is not None and b"\0" not in text:
                    self.ledger.add(Fact.INPUT, path, digest_of(text))
                    self._programs.append(path)

    def variable(self, *, restarted: bool, has_savepoints: bool) -> dict[str, str]:
        """`SOURCE_SNAPSHOT` for a process that starts now."""
        return {
            SOURCE_SNAPSHOT: json.dumps(Launch(str(self._file), self._began, time.time(), restarted, has_savepoints))
        }

    def check_programs(self) -> str:
        """Compare the programs with the disk, and `poll`."""
        for path in self._programs:
            with suppress(OSError):
                may_go_on(self.ledger, path)
        return self.poll()

    def poll(self) -> str:
        """Log the new warnings. Returns why the job has to stop, or ""."""
        with suppress(OSError):
            if not self._file.exists():
                self._restore()
        self.ledger.refresh()
        for text in list(self.ledger[Fact.WARNING].values())[self._warned :]:
            self._warned += 1
            logger.warning("%s", printable(text))
        return min(self.ledger[Fact.REFUSAL].copy().values(), default="")

    def _restore(self) -> None:
        self._file.parent.mkdir(mode=0o700, exist_ok=True)
        with (draft := self._file.with_suffix(".draft")).open("wb") as copy:
            self._held.seek(0)
            shutil.copyfileobj(self._held, copy)
        deleted, self._held = self._held, draft.replace(self._file).open("r+b")
        deleted.close()

    def close(self) -> None:
        """Log the last warnings, and let go of the file."""
        self.poll()
        self._held.close()
