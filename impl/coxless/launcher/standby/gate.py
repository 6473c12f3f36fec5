"""In a fork of the standby: starts the rank anew, cold, if the script imports a package under other variables.

A script may set variables before its imports, and the standby has repeated what an earlier process did. But the script
may set another value in each process. Native code reads variables unseen, so any difference counts. So does a search
path that leads to another copy of the package.
"""

import builtins
import contextlib
import os
import random
import sys
import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from coxless.launcher.standby.files import origin_of
from coxless.launcher.standby.hook import with_seeding
from coxless.launcher.standby.journal import Changes, Import, changed, changes, raw_environment, set_environment
from coxless.protocol.variables import path_variable


class Imported(NamedTuple):
    """How an import has met the variables in the standby."""

    environment: dict[str, str]
    read: frozenset[str]
    """By Python code."""
    exported: Changes
    """What it has set."""
    origin: str = ""
    """Where the search path has led to, for a top-level module."""
    draws: bool = False
    """It has drawn one word from `random`, which a fork repeats at the script's import."""


class Gate:
    """Takes the place of `__import__` until the rank has connected to others."""

    def __init__(
        self,
        imported: Mapping[str, Imported],
        known: Collection[tuple[str, str | None]],
        launched: Mapping[str, str],
        complaint: Path,
    ) -> None:
        """The process has the variables with which the script begins.

        Args:
            imported: by module; the environments are as this process would have had them.
            known: each value that a rank had given to a variable at any import.
            launched: the variables with which a cold process would have begun.
            complaint: where the supervisor learns that the standby is of no use.
        """
        self._packages = {name: each for name, each in imported.items() if "." not in name}
        self._read_lazily = {variable for name, each in imported.items() if "." in name for variable in each.read}
        self._known, self._cold = known, ColdStart(launched, complaint)
        self._at_start, self._checked = dict(os.environ), raw_environment()
        self._exported = changes(launched, self._at_start)
        self._import = builtins.__import__
        self._closed = False

    def __call__(self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        """Import as usual, after the check."""
        if not self._closed and level == 0:
            self._check(name)
        try:
            return self._import(name, globals, locals, fromlist, level)
        except BaseException as error:  # leave this frame out of the traceback
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise

    def _check(self, name: str) -> None:
        differing: set[str] = set()
        if (package := self._packages.pop(name.partition(".")[0], None)) is not None:
            if package.draws:
                random.getrandbits(32)
            differences = changes(package.environment, dict(os.environ)).items() - self._exported.items()
            differing = {variable for variable, _ in differences}
            if origin_of(name.partition(".")[0]) != package.origin:
                differing.add("the file that sys.path leads to")
        if (now := raw_environment()) != self._checked:
            # A package imports its lazy parts unseen. So a value that they have read may at least not be a new one.
            self._checked, news = now, changes(self._at_start, dict(os.environ)).items() - self._known
            differing |= {variable for variable, _ in news} & self._read_lazily
        if (differing or threading.active_count() > 1) and self._cold.is_too_late():
            self._closed = not any(each.draws for each in self._packages.values())
            if self._closed and builtins.__import__ is self:
                builtins.__import__ = self._import
        elif differing:
            self._cold.begin(f"at the import of {name}, {min(differing)} is not the same in each process")
        elif package is not None:  # it would have overwritten what the script has set
            again = package.exported.keys() & changes(self._at_start, environment := dict(os.environ))
            set_environment(changed(environment, {variable: package.exported[variable] for variable in again}))


class VariableGate:
    """An audit hook that stands in for `Gate` with explicit state, where `__import__` stays as it is.

    It cannot see the import of a preloaded package. So it checks the variables as the script sets them.
    """

    def __init__(
        self,
        imported: Mapping[str, Imported],
        learned: Iterable[Import],
        known: Collection[tuple[str, str | None]],
        cold: ColdStart,
    ) -> None:
        """learned: the imports of the journals. The other arguments are as in `Gate`."""
        self._known, self._cold, self._at_start = known, cold, dict(os.environ)
        self._read = {variable for each in imported.values() for variable in each.read}
        self._expected = defaultdict[str, set[str | None]](set)
        """The values that the script has yet to set, and under which the standby has imported a package."""
        self._unfit: set[str] = set()
        """The variables that differ by rank at such an import, or that the import would overwrite."""
        exported = {item for each in imported.values() for item in each.exported.items()}
        for each in learned:
            if "." not in each.name and each.name in imported:
                own = dict(each.variables.items() - exported)
                self._unfit |= each.disputed | (own.keys() & imported[each.name].exported.keys())
                for variable, value in own.items():
                    self._expected[variable].add(value)

    def install(self) -> None:
        """Watch until the process ends."""

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in ("os.putenv", "os.unsetenv"):
                self._check(*map(os.fsdecode, arguments))

        sys.addaudithook(audit)

    def _check(self, variable: str, value: str | None = None) -> None:
        if expected := self._expected.get(variable):
            differs = value not in expected
            expected.discard(value)
        else:
            is_new = (variable, value) not in self._known and value != self._at_start.get(variable)
            differs = is_new and variable in self._read and expected is None
        if (differs or variable in self._unfit) and not self._cold.is_too_late():
            self._cold.begin(f"at the imports, {variable} is not the same in each process")


class ColdStart:
    """Replaces a fork by a new Python. The arguments are as in `Gate`."""

    def __init__(self, launched: Mapping[str, str], complaint: Path) -> None:
        self._launched, self._complaint = launched, complaint
        self._folder, self._pid = os.getcwd(), os.getpid()

    def is_too_late(self) -> bool:
        """Whether others may count on this process."""
        with contextlib.suppress(OSError):
            if os.path.getsize(path_variable("COXLESS_MEMBER_FILE", self._launched) or ""):
                return True
        for file in Path("/proc/self/fd").iterdir():
            with contextlib.suppress(OSError):  # another thread has closed it
                if os.readlink(file).startswith("socket:["):
                    return True
        return os.getpid() != self._pid

    def begin(self, why: str) -> NoReturn:
        """Tell the supervisor why, and run the rank's command anew."""
        with contextlib.suppress(OSError):
            self._complaint.parent.mkdir(mode=0o700, exist_ok=True)
            self._complaint.write_text(why, encoding="utf-8", errors="replace")
        with contextlib.suppress(OSError):
            os.chdir(self._folder)
        os.execve(sys.executable, sys.orig_argv, with_seeding(self._launched, self._complaint.parent))
