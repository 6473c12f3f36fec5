"""What the set-up has made differently than before the savepoint: hyperparameters, folders and files."""

import inspect
import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from pathlib import PurePath
from typing import Any

from coxless._internal.introspection import constants
from coxless._internal.introspection.libraries import script_variables
from coxless._internal.introspection.variables.kinds import Kind, fields, kind_of
from coxless._internal.state import hyperparameters
from coxless.errors import StateMismatchError
from coxless.savepoints.client import Client
from coxless.tracking.loops.engine import Tree
from coxless.tracking.parts.part import Draft, LoopStart, Part, Resume
from coxless.tracking.state.things import Things

_PATHS, _FILES, _FIELDS, _LONGEST = 64, 16, 512, 1024
"""The most folders and files that are remembered, the most strings among which they are sought, and their length."""
_TICK = 0.02
"""Seconds by which the clock of a file system may lag."""
_OF_THE_PROCESS = ("_", "num_workers", "prefetch_factor", "timeout", "local_rank", "iteration")
_TRUNCATED = (
    "The set-up has cut %s, the file %r, from %d bytes to %d. Write it anew only if not coxless.job_info().restarted."
)
_APPLIED = "The script has changed %s since the checkpoint, and the new values apply."
_RESTORED = (
    "The set-up gives other values to %s than before, and the resume restores the saved ones, %s. To apply a new "
    "value, assign it within the training loop, or begin with an empty checkpoint folder."
)
_OTHER_TRAINING = (
    "the script gives other values to %s than in the training that it has finished at this place. A search has to "
    "repeat its trials in each start: seed its sampler, and keep its study in memory. For other trainings, give an "
    "empty checkpoint folder"
)
_OTHER_NUMBERS = (
    "A finished training is restored, for which the set-up had computed other values of %s. Its result is that of the "
    "old values. If these matter, seed what draws them, and begin with an empty checkpoint folder."
)
_OTHER_FOLDER = (
    "%s is %r in this start, and was %r before. What the script has saved there, such as its best model, is not in "
    "the new place. For a name that stays, use coxless.job_info().name."
)


class SetUp(Part):
    """What one start has built."""

    def __init__(
        self, client: Client, things: Things, settings: Tree, values: Mapping[str, Any], warn: Callable[..., None]
    ) -> None:
        """settings: as built. values: the named ones."""
        self._built = {
            "groups": {name: [each | {"params": []} for each in own] for name, own in settings["groups"].items()},
            "schedulers": settings["schedulers"],
            "values": {name: each for name, each in values.items() if type(each) in (int, float)},
            "layers": _numbers_of_layers(things),
            # No optimizer has loaded a state of the script's own.
            "is fresh": not any(getattr(each, "state", None) for each in things.optimizers.values()),
        }
        self._warn, self._paths, self._files = warn, dict[str, str](), dict[str, str]()
        self._client, self._has_looked = client, False
        self._constants: dict[str, str] | None = None
        self._read_constants: Callable[[], dict[str, str]] | None = None
        self.other_layers = ""
        """The numbers of layers and loaders that are others than before, for a message."""
        self.applied = ""
        """The hyperparameters that the resume has changed, for a message."""
        self.unapplied = ""
        """Those for which the script has other values than the training, after a restart."""

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Note the numbers and the paths that the first loop finds."""
        if self._constants is None and loop.frame is not None:
            read = partial(constants.constants, loop.frame, loop.carrier.objects, loop.left_alone)
            self._constants, self._read_constants = read(), read if resume else None
        if self._has_looked or self._paths:
            return
        objects = loop.carrier.baseline.objects
        found = ((name, str(each)) for name, each in _named(objects) if type(each) is str or isinstance(each, PurePath))
        self._paths = self._paths or dict(islice((each for each in found if 0 < len(each[1]) < _LONGEST), _FIELDS))

    def save(self, draft: Draft) -> None:
        """It holds no string but those that lead into a folder: others may be secrets."""
        if not self._has_looked:
            self._has_looked, named = True, self._paths.items()
            self._files = dict(islice((each for each in named if os.path.isfile(each[1])), _FILES))
            dated = (each for each in named if any(map(str.isdigit, each[1])))  # only such a name can follow the time
            self._paths = dict(islice((each for each in dated if _is_place(each[1])), _PATHS))
        files = {name: (path, _size(path)[0]) for name, path in self._files.items()}
        draft.own["constants"] = self._constants
        draft.own["set-up"] = {"built": self._built, "paths": self._paths, "files": files}

    def load(self, resume: Resume) -> None:
        """Apply what the user has changed to the settings that are going to be loaded, and say what is done.

        Raises:
            StateMismatchError: The training is an earlier one, and had other hyperparameters.
        """
        own, client, resized = resume.own, self._client, resume.resized is not None
        if (before := own.get("set-up")) is None:
            return
        then, now, is_new_launch, tells = before["built"], self._built, client.is_new_launch, not client.rank
        is_fresh = then["is fresh"] and now["is fresh"] and not hyperparameters.has_advanced(then, now)
        if not (is_fresh or is_new_launch):  # the script has loaded a checkpoint that it wrote meanwhile
            return
        applies = is_new_launch and is_fresh and not resized
        own["settings"], changes = hyperparameters.merged(then, own["settings"], now, applies=applies)
        layers = [] if resized or not is_fresh else _changes(then["layers"], now["layers"])
        self.other_layers = hyperparameters.listed(layers)
        if client.replays and is_fresh and not resized and (changes or layers):
            raise StateMismatchError(_OTHER_TRAINING % hyperparameters.listed(changes + layers))
        if is_fresh and not resized and not is_new_launch:
            self.unapplied = hyperparameters.listed(changes)
        self.applied = hyperparameters.listed([each for each in changes if each.applies])
        if self.applied and tells:
            self._warn(_APPLIED, self.applied)
        kept = [each for each in changes if not each.applies]
        kept += (
            _changes(*({f"state.{k}": v for k, v in each["values"].items()} for each in (then, now))) * is_new_launch
        )
        if kept and tells:
            self._warn(_RESTORED, hyperparameters.listed(kept), _why(is_new_launch, is_fresh, resized))

    def verify(self, resume: Resume) -> None:
        """Tell what the set-up has computed differently."""
        client, context, built = self._client, resume.context, self._constants or {}
        read, self._read_constants = self._read_constants, None
        self.compare_paths(resume.own, math.inf if client.rank else client.began)
        context.unapplied, context.applied, context.changed = self.unapplied, self.applied, self.other_layers
        if resume.resized is not None:
            resume.resized.report(built)
        elif read is not None:
            then, now = resume.own.get("constants") or {}, read()
            restored = {name: each for name, each in built.items() if now.get(name, each) != each}
            if client.is_new_launch and not client.rank and (overwritten := constants.changes(then, restored)):
                self._warn(_RESTORED, overwritten, "since the loop changes them")
            changed = constants.changes(then, {name: each for name, each in built.items() if name not in restored})
            if client.replays and not client.rank and changed:
                self._warn(_OTHER_NUMBERS, changed)
            context.changed = ", ".join(filter(None, (changed, self.other_layers)))

    def rewind(self) -> None:
        """Let go of the loop's frame."""
        self._read_constants = None

    def compare_paths(self, own: Tree, began: float) -> None:
        """Warn of a folder that has another name now, and of a file that the set-up has cut since it began (s)."""
        before = own.get("set-up", {})
        for name, was in before.get("paths", {}).items():
            if (now := self._paths.get(name, was)) != was and (os.path.isdir(was) or _has_moved(was, now)):
                self._warn(_OTHER_FOLDER, name, now, was)
                break
        for name, (path, then) in before.get("files", {}).items():
            size, written = _size(path)
            if size < then and written >= began - _TICK:
                self._warn(_TRUNCATED, name, path, then, size)


def _size(path: str) -> tuple[int, float]:
    """With the time of its last write."""
    try:
        found = os.stat(path)
    except OSError:
        return 0, 0.0
    return found.st_size, found.st_mtime


def _numbers_of_layers(things: Things) -> dict[str, list[float]]:
    """Such as the rate of a dropout: for each class and attribute, the values that it has."""
    found = defaultdict(set)
    for owner in (*(module for _, module in things.named_modules()), *things.loaders.values()):
        for key, value in getattr(owner, "__dict__", {}).items():
            if type(value) in (int, float) and math.isfinite(value) and not key.startswith(_OF_THE_PROCESS):
                found[f"{type(owner).__name__}.{key}"].add(value)
    return {name: sorted(values) for name, values in found.items()}


def _changes(then: Mapping[str, Any], now: Mapping[str, Any]) -> list[hyperparameters.Change]:
    changed = [name for name, each in now.items() if repr(then.get(name, each)) != repr(each)]
    return [hyperparameters.Change(f"`{name}`", then[name], now[name], applies=False) for name in changed]


def _why(is_new_launch: bool, is_fresh: bool, resized: bool) -> str:
    if resized:
        return "since the number of ranks has changed too"
    if not is_new_launch:
        return "since this is a restart"
    return "since the training has changed them too" if is_fresh else "since the script loads a state of its own too"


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
