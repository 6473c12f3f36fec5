"""The imports of a rank in their order, each with the variables and the search path that it found.

A journal is a file with a line of JSON for each import: [name], or [name, variables, path] where those have changed.
For an automatic standby it also has {"late": why} after the preamble.
"""

import contextlib
import json
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Literal, NamedTuple

from coxless._internal.introspection.frames import function_of, stack
from coxless.launcher.standby.preamble import Preamble, UpToTorch

Changes = Mapping[str, str | None]
"""Variables with their new values; None: removed."""
Marks = Literal["nothing", "preamble", "up to torch", "all late"]
"""What a journal says about the place of its imports. A fork does not see the imports of its preamble."""


class Import(NamedTuple):
    """A line of a journal."""

    name: str
    variables: Changes
    """Those that differ from the start of the process."""
    path: Sequence[str]
    disputed: frozenset[str] = frozenset()
    """The variables that were not the same in all ranks at this import."""
    late: str = ""
    """Why it is not in the preamble of all ranks."""


def changes(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """What makes `after` of `before`."""
    return {name: after.get(name) for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def changed(before: Mapping[str, str], by: Changes) -> dict[str, str]:
    """The reverse of `changes`."""
    return {name: value for name, value in {**before, **by}.items() if value is not None}


def raw_environment() -> object:
    """The variables, only to see whether they change. Decoding them at each of thousands of imports takes too long."""
    return dict(getattr(os.environ, "_data", os.environ))


def set_environment(wanted: Mapping[str, str]) -> None:
    """Make these the variables of this process."""
    for name, value in changes(dict(os.environ), wanted).items():
        if value is None:
            del os.environ[name]
        else:
            os.environ[name] = value


def is_import() -> bool:
    """Whether the calling finder is asked for an import, and not only whether a module exists."""
    return list(map(function_of, islice(stack(), 3, 4))) == ["_find_and_load_unlocked"]


def keep_journal(file: str, at_start: Mapping[str, str], marks: Marks, skip: Iterable[str] = ()) -> None:
    """From now on, append the imports of this process to the file, which exists. at_start: its first variables."""
    sys.meta_path.insert(0, _Recorder(file, at_start, marks, skip))


class _Recorder:
    """A finder for `sys.meta_path` that finds nothing, and writes down what it is asked for."""

    def __init__(self, file: str, at_start: Mapping[str, str], marks: Marks, skip: Iterable[str]) -> None:
        self._file = file
        self._pid = os.getpid()
        self._at_start = at_start
        self._last: object = None
        self._names = set(skip)
        """A loop may try a missing module again and again."""
        self._preamble: Preamble | UpToTorch | None = None
        if marks == "preamble":
            self._preamble = Preamble()
        elif marks == "up to torch":
            self._preamble = UpToTorch()
        elif marks == "all late":
            self._write({"late": "only a restarted rank imports it"})

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Add a line to the journal."""
        if name in self._names or os.getpid() != self._pid or not is_import():
            return
        self._names.add(name)
        if late := self._why_late(name):
            self._preamble = None
            self._write({"late": late})
        line: list[object] = [name]
        now = raw_environment(), [each for each in sys.path if isinstance(each, str)]
        if now != self._last:
            self._last = now
            line += [changes(self._at_start, dict(os.environ)), now[1]]
        self._write(line)

    def _why_late(self, name: str) -> str:
        try:
            end = self._preamble.end_before(name) if self._preamble else ""
        except Exception as error:  # noqa: BLE001  (it would fail the script's import; the launcher logs the reason)
            return f"the script's imports could not be followed ({error!r})"
        return end and f"{end} runs before its import"

    def _write(self, line: object) -> None:
        try:
            descriptor = os.open(self._file, os.O_WRONLY | os.O_APPEND)
            try:
                os.write(descriptor, json.dumps(line).encode() + b"\n")
            finally:
                os.close(descriptor)
        except OSError:  # then the standby imports less. A journal with a gap could mislead it
            self._file = os.devnull


def _lines(file: Path) -> Iterator[Any]:
    with contextlib.suppress(OSError, ValueError):
        yield from map(json.loads, file.read_bytes().splitlines())


def read(file: Path) -> list[Import]:
    """The imports so far, up to the first line that is incomplete."""
    imports: list[Import] = []
    late = ""
    with contextlib.suppress(IndexError):
        for line in _lines(file):
            if isinstance(line, dict):
                late = line.get("late", late)
            else:
                variables, path = line[1:] or imports[-1][1:3]
                imports.append(Import(line[0], variables, path, late=late))
    return imports


def merged(journals: Sequence[Sequence[Import]]) -> list[Import]:
    """Each import of any journal once, in the order of the longest one that has it."""
    imports: dict[str, Import] = {}
    for journal in sorted(journals, key=len, reverse=True):
        for each in journal:
            first = imports.setdefault(each.name, each)
            if differences := first.variables.items() ^ each.variables.items():
                imports[each.name] = first._replace(disputed=first.disputed | {name for name, _ in differences})
    return list(imports.values())


def common_preamble(journals: Sequence[Sequence[Import]]) -> list[Import]:
    """As `merged`, but an import is also late if the preamble of some rank lacks it."""
    early = [names for journal in journals if (names := {each.name for each in journal if not each.late})]
    return [
        each
        if each.late or each.name.partition(".")[0] in sys.stdlib_module_names or all(each.name in e for e in early)
        else each._replace(late=f"only some ranks import {each.name}")
        for each in merged(journals)
    ]
