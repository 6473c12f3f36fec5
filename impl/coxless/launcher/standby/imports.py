"""The modules that a standby may preload, and how the ranks have imported them.

A script may set environment variables, such as OMP_NUM_THREADS, before it imports torch. So a rank that starts cold
appends a note to a file at the import of each of these modules: an `Import` as a line of JSON.
"""

import contextlib
import json
import os
import random
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from importlib import _bootstrap
from typing import NamedTuple

Changes = Mapping[str, str | None]
"""Variables with their new values; None: removed."""
MODULES = (
    *("numpy", "numpy.random", "torch"),
    "torch._dynamo",  # the first optimizer imports it, which takes as long as torch itself
    *("torch.distributed.checkpoint", "torch.distributed.fsdp", "torch.distributed.tensor"),
    *("coxless.runtime.crew", "coxless.training", "coxless.hosts"),
)
NATIVE = ("torch", "numpy")
"""The standby sees which variables Python code reads, but not what the native code of these does."""


class Import(NamedTuple):
    """The state of a rank as it began to import a module."""

    name: str
    variables: Changes
    """Those that differ from the start of the process."""
    path: Sequence[str]
    has_drawn: bool
    """Whether the process has used or seeded `random` since its start."""
    disputed: Sequence[str] = ()
    """The variables that were not the same in all processes. They are not among `variables`."""
    differs: str = ""
    """In the note of a warm rank: what its script has done that the preloaded module has missed."""


def changes(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str | None]:
    """What makes `after` of `before`."""
    return {name: after.get(name) for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def changed(before: Mapping[str, str], by: Changes) -> dict[str, str]:
    """The reverse of `changes`."""
    return {name: value for name, value in {**before, **by}.items() if value is not None}


def set_environment(wanted: Mapping[str, str]) -> None:
    """Make these the variables of this process."""
    for name, value in changes(dict(os.environ), wanted).items():
        if value is None:
            del os.environ[name]
        else:
            os.environ[name] = value


class Recorder:
    """A finder for `sys.meta_path` that finds nothing, and notes the import of some modules."""

    def __init__(self, file: str, modules: Collection[str]) -> None:
        self._file, self._modules = file, set(modules)
        self._pid, self._at_start, self._random = os.getpid(), dict(os.environ), random.getstate()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Write the note."""
        # Only an import holds the module's lock, and not `importlib.util.find_spec`.
        if name in self._modules and name in vars(_bootstrap)["_module_locks"] and os.getpid() == self._pid:
            self._modules.remove(name)
            search = [each for each in sys.path if isinstance(each, str)]
            has_drawn = random.getstate() != self._random
            write_note(self._file, Import(name, changes(self._at_start, os.environ), search, has_drawn))


def write_note(file: str, note: Import) -> None:
    """Append a line for the supervisor."""
    with contextlib.suppress(OSError), open(file, "ab", buffering=0) as notes:  # the disk may be full
        notes.write(json.dumps(note).encode() + b"\n")


def parsed(notes: bytes) -> list[Import]:
    """The complete lines of the file. Raises ValueError."""
    return [Import(*json.loads(line)) for line in notes.split(b"\n")[:-1]]


def merged(notes: Iterable[Import]) -> list[Import]:
    """Each import once, in the order of its first note, with the variables on which all its notes agree."""
    imports: dict[str, Import] = {}
    for each in notes:
        first = imports.setdefault(each.name, each)
        disputed = {name for name, _ in first.variables.items() ^ each.variables.items()}.union(first.disputed)
        agreed = {name: value for name, value in first.variables.items() if name not in disputed}
        has_drawn, differs = first.has_drawn or each.has_drawn, first.differs or each.differs
        imports[each.name] = Import(each.name, agreed, first.path, has_drawn, sorted(disputed), differs)
    return list(imports.values())


def is_within(module: str, packages: Iterable[str]) -> bool:
    """Whether a module is one of these, or a part of one."""
    return any(f"{module}.".startswith(f"{package}.") for package in packages)
