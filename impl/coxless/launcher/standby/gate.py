"""In a fork of the standby: starts the rank anew, cold, if the script imports a package under other variables.

A script may set variables before its imports, and the standby has repeated what an earlier process did. But the script
may have been edited since, or may set another value in each process. Native code reads variables unseen, so any
difference counts.
"""

import builtins
import contextlib
import os
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from coxless.launcher.standby.journal import Changes, changes


class Gate:
    """Takes the place of `__import__` until each package has passed, or the rank has connected to others."""

    def __init__(
        self, expected: Mapping[str, Mapping[str, str]], exported: Changes, launched: Mapping[str, str], complaint: Path
    ) -> None:
        """Nothing is changed yet.

        Args:
            expected: for each package, the variables under which it was imported.
            exported: those that the imports have set.
            launched: those with which a cold process would have begun.
            complaint: where the supervisor learns that the standby is of no use.
        """
        self._expected = dict(expected)
        self._exported = exported
        self._launched = launched
        self._complaint = complaint
        self._folder = os.getcwd()
        self._pid = os.getpid()
        self._import = builtins.__import__

    def __call__(self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        """Import as usual, after the check."""
        if level == 0 and (expected := self._expected.pop(name.partition(".")[0], None)) is not None:
            differences = changes(expected, dict(os.environ)).items() - self._exported.items()
            if differences and not self._too_late():
                self._start_cold(
                    f"the script sets {min(differences)[0]} before it imports {name}, and not always alike"
                )
        if self._expected and threading.active_count() > 1 and self._too_late():
            self._expected.clear()
        if not self._expected and builtins.__import__ is self:
            builtins.__import__ = self._import
        return self._import(name, globals, locals, fromlist, level)

    def _too_late(self) -> bool:
        """Whether others count on this process."""
        files = [os.path.realpath(file) for file in Path("/proc/self/fd").iterdir()]
        return os.getpid() != self._pid or any("/socket:[" in file for file in files)

    def _start_cold(self, why: str) -> NoReturn:
        with contextlib.suppress(OSError):
            self._complaint.write_text(why, encoding="utf-8", errors="replace")
        os.chdir(self._folder)
        os.execve(sys.executable, sys.orig_argv, self._launched)
