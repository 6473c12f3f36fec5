"""Warns of a set-up that has chosen another folder than before the savepoint, or has emptied a file."""

import inspect
import os
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from pathlib import PurePath
from typing import Any

from coxless.savepoints._internal.introspection.kinds import Kind, fields, kind_of
from coxless.savepoints.inferred_state.script.frame_variables import script_variables
from coxless.savepoints.inferred_state.variables.carrier import carrier_of
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume

_PATHS, _FILES, _FIELDS, _LONGEST = 64, 16, 512, 1024
"""The most folders and files that are remembered, the most strings among which they are sought, and their length."""
_TICK = 0.02
"""Seconds by which the clock of a file system may lag."""
_TRUNCATED = (
    "The set-up has cut %s, the file %r, from %d bytes to %d. Write it anew only if not coxless.job_info().restarted."
)
_OTHER_FOLDER = (
    "%s is %r in this start, and was %r before. What the script has saved there, such as its best model, is not in "
    "the new place. For a name that stays, use coxless.job_info().name."
)


class Paths(Part):
    """The folders and files that the script's variables name."""

    observes = "compare the script's paths"

    def __init__(self, client: Client, warn: Callable[..., None]) -> None:
        self._warn, self._paths, self._files = warn, dict[str, str](), dict[str, str]()
        self._began, self._is_first_rank, self._has_looked = client.began - _TICK, not client.rank, False

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Note the strings that the first loop finds."""
        if self._has_looked or self._paths:
            return
        objects = carrier_of(loop.variables).baseline.objects
        found = ((name, str(each)) for name, each in _named(objects) if type(each) is str or isinstance(each, PurePath))
        self._paths = dict(islice((each for each in found if 0 < len(each[1]) < _LONGEST), _FIELDS))

    def save(self, draft: Draft) -> None:
        """It holds no string but those that lead into a folder: others may be secrets."""
        if not self._has_looked:
            self._has_looked, named = True, self._paths.items()
            self._files = dict(islice((each for each in named if os.path.isfile(each[1])), _FILES))
            dated = (each for each in named if any(map(str.isdigit, each[1])))  # only such a name can follow the time
            self._paths = dict(islice((each for each in dated if _is_place(each[1])), _PATHS))
        files = {name: (path, _size(path)[0]) for name, path in self._files.items()}
        draft.own.setdefault("set-up", {}).update(paths=self._paths, files=files)

    def verify(self, resume: Resume) -> None:
        """Warn of a folder that has another name now, and of a file that the set-up has cut."""
        before = resume.own.get("set-up", {})
        for name, was in before.get("paths", {}).items():
            now = self._paths.get(name, was)
            if now != was and (os.path.isdir(was) or _has_moved(was, now)) and not self._was_found(now):
                self._warn(_OTHER_FOLDER, name, now, was)
                break
        for name, (path, then) in before.get("files", {}).items():
            size, written = _size(path)
            if size < then and written >= self._began and self._is_first_rank:
                self._warn(_TRUNCATED, name, path, then, size)

    def _was_found(self, path: str) -> bool:
        """Whether a path is older than this start, as the result of `get_last_checkpoint` is: no new place to save."""
        return os.path.exists(path) and _size(path)[1] < self._began


def _size(path: str) -> tuple[int, float]:
    """With the time of its last write."""
    try:
        found = os.stat(path)
    except OSError:
        return 0, 0.0
    return found.st_size, found.st_mtime


def _named(objects: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """The variables of the script's running functions, and the fields of these objects."""
    yield "The working directory", os.getcwd()
    for variables in script_variables():
        for name, value in variables.items():
            yield f"`{name}`", None if name.startswith("__") else value
            if kind_of(type(value)) is Kind.REPORTER:  # such as a SummaryWriter
                yield f"`{name}.log_dir`", inspect.getattr_static(value, "log_dir", None)
    for path, owner in objects.items():
        if (kind := kind_of(type(owner))) in (Kind.OBJECT, Kind.MAPPING) and len(held := fields(owner)) <= _FIELDS:
            name = path.removeprefix("__main__.")
            for key, value in list(held.items()):
                if type(key) is str:
                    yield f"`{name}.{key}`" if kind is Kind.OBJECT else f"`{name}[{key!r}]`", value


def _is_place(text: str) -> bool:
    """Whether it is a folder, or lies in one. The script may not have made all of it yet."""
    return any(os.path.isdir(each) for each in (PurePath(text), *list(PurePath(text).parents)[:-1]))


def _has_moved(was: str, now: str) -> bool:
    return os.path.dirname(was) != os.path.dirname(now) and os.path.isdir(os.path.dirname(was))
