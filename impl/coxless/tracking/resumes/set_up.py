"""What the set-up has made differently than before the savepoint: hyperparameters, and the names of folders."""

import os
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from pathlib import PurePath
from typing import Any

from coxless.errors import StateMismatchError
from coxless.savepoints.client import Client
from coxless.training.elastic.script import frames
from coxless.training.elastic.script.flow import variables_of
from coxless.training.elastic.script.libraries import is_script
from coxless.training.elastic.tracked.engine import Tree
from coxless.training.elastic.variables.kinds import Kind, fields, kind_of
from coxless.training.restart import hyperparameters

_PATHS, _FIELDS, _LONGEST = 64, 512, 1024
"""The most paths that are remembered, the most fields of an object among which they are sought, and their length."""
_APPLIED = "The script has changed %s since the checkpoint, and the new values apply."
_RESTORED = (
    "The set-up gives other values to %s than before, and the resume restores the saved ones, %s. To apply a new "
    "value, assign it within the training loop, or begin with an empty checkpoint folder."
)
_OTHER_TRAINING = (
    "the script gives other values to %s than in the training that it has finished at this place. Run the same "
    "trainings in the same order, with a seed for their hyperparameters, or begin with an empty checkpoint folder"
)
_OTHER_FOLDER = (
    "%s is %r in this start, and was %r before. What the script has saved there, such as its best model, is not in "
    "the new place. For a name that stays, use coxless.job_info().name."
)


class SetUp:
    """What one start has built."""

    def __init__(self, settings: Tree, values: Mapping[str, Any], *, is_fresh: bool, warn: Callable[..., None]) -> None:
        """settings: as built. values: the named ones. is_fresh: no optimizer has loaded a state of the script's own."""
        numbers = {name: each for name, each in values.items() if type(each) in (int, float)}
        groups = {name: [each | {"params": []} for each in groups] for name, groups in settings["groups"].items()}
        self._built = {"groups": groups, "schedulers": settings["schedulers"], "values": numbers, "is fresh": is_fresh}
        self._warn, self._paths = warn, dict[str, str]()
        self._has_looked = False
        self.applied = ""
        """The hyperparameters that the resume has changed, for a message."""
        self.unapplied = ""
        """Those for which the script has other values than the training, after a restart."""

    def find_paths(self, objects: Mapping[str, Any]) -> None:
        """The first loop begins, and reaches these objects. Only a name with a digit can follow the time."""
        found = ((name, str(each)) for name, each in _named(objects) if type(each) is str or isinstance(each, PurePath))
        dated = (each for each in found if len(each[1]) < _LONGEST and any(map(str.isdigit, each[1])))
        self._paths = self._paths or dict(islice(dated, _PATHS * 4))

    def state_dict(self) -> Tree:
        """It holds no string but those that lead into a folder: others may be secrets."""
        if not self._has_looked:
            self._has_looked = True
            self._paths = dict(islice((each for each in self._paths.items() if _is_place(each[1])), _PATHS))
        return {"built": self._built, "paths": self._paths}

    def merge(self, own: Tree, client: Client, *, resized: bool) -> None:
        """Apply what the user has changed to the settings that are going to be loaded, and say what is done.

        Raises:
            StateMismatchError: The training is an earlier one, and had other hyperparameters.
        """
        if (before := own.get("set-up")) is None:
            return
        then, now, is_new_launch, tells = before["built"], self._built, client.is_new_launch, not client.rank
        is_fresh = then["is fresh"] and now["is fresh"] and not hyperparameters.has_advanced(then, now)
        if not (is_fresh or is_new_launch):  # the script has loaded a checkpoint that it wrote meanwhile
            return
        applies = is_new_launch and is_fresh and not resized
        own["settings"], changes = hyperparameters.merged(then, own["settings"], now, applies=applies)
        if changes and is_fresh and not resized and (client.replays or not is_new_launch):
            if client.replays:
                raise StateMismatchError(_OTHER_TRAINING % hyperparameters.listed(changes))
            self.unapplied = hyperparameters.listed(changes)
        self.applied = hyperparameters.listed([each for each in changes if each.applies])
        if self.applied and tells:
            self._warn(_APPLIED, self.applied)
        kept = [each for each in changes if not each.applies]
        kept += [
            hyperparameters.Change(f"`state.{name}`", then["values"][name], value, applies=False)
            for name, value in now["values"].items()
            if is_new_launch and repr(then["values"].get(name, value)) != repr(value)
        ]
        if kept and tells:
            self._warn(_RESTORED, hyperparameters.listed(kept), _why(is_new_launch, is_fresh, resized))

    def tell_of_variables(self, overwritten: str) -> None:
        """overwritten: the numbers that the set-up has computed differently, and that the resume has put back."""
        if overwritten:
            self._warn(_RESTORED, overwritten, "since the loop changes them")

    def compare_paths(self, own: Tree) -> None:
        """Warn of the first folder that has another name now."""
        for name, was in own.get("set-up", {}).get("paths", {}).items():
            if (now := self._paths.get(name, was)) != was and (os.path.isdir(was) or _has_moved(was, now)):
                self._warn(_OTHER_FOLDER, name, now, was)
                return


def _why(is_new_launch: bool, is_fresh: bool, resized: bool) -> str:
    if resized:
        return "since the number of ranks has changed too"
    if not is_new_launch:
        return "since this is a restart"
    return "since the training has changed them too" if is_fresh else "since the script loads a state of its own too"


def _named(objects: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """The variables of the script's running functions, and the fields of these objects."""
    yield "The working directory", os.getcwd()
    for frame in [each for each in frames.stack() if is_script(each.f_globals, "__main__")]:
        for name, value in frames.read(frame, variables_of(frame.f_code)).items():
            yield f"`{name}`", None if name.startswith("__") else value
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
