"""Keeps the copy of a run from deleting or overwriting the original's files through restored paths.

Nothing tells what a script does with a path. So the copy is refused before any state is restored, unless `--reset`
drops each value that has such a path.

A run that has moved goes on, and so does a copy whose paths are relative to its own working directory. A checkpoint of
release 0.5.0 does not record its folder, so it has to be resumed once in place before it is copied.
"""

import json
import os
import shlex
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial
from pathlib import PurePath
from typing import Any, NamedTuple

from torch import Tensor

from coxless._internal.trees.bits import memory_of
from coxless.errors import StateMismatchError
from coxless.protocol.text import printable
from coxless.runtime.config import Settings
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.loops.engine import Moment, Tree
from coxless.savepoints.rank.parts.part import Draft, Part, Resume
from coxless.savepoints.rank.resizing.old_ranks import moments, variables
from coxless.savepoints.rank.resumes.names import shown_name

_KEY, _URL = "location", "://"
_TICK = 0.02
"""Seconds by which the clock of a file system may lag."""
_REFUSAL = (
    "the checkpoint is a copy of one in %r, and %s holds the path %r of that run, which this one could delete or "
    "overwrite. %s. If the run has only moved, rename its old folder"
)
_WITH_A_TRAINER = "Begin with an empty checkpoint folder, and give the Trainer a copy of its own checkpoint"


class Location(NamedTuple):
    """Where a launch has run."""

    folder: str
    """The real path or the URL of its checkpoints, or ""."""
    directory: str
    """Its working directory."""
    since: float
    """The time.time() of the job's first start."""


class _Value(NamedTuple):
    """A saved value that `--reset` can drop."""

    name: str
    tree: Any
    drop: Callable[[], object]


class Copies(Part):
    """Records the job's location, and checks the saved paths if a new launch has another one."""

    def __init__(self, client: Client, built: Moment) -> None:
        """built: the small state before anything is restored."""
        self._client, self._location = client, _location_of(client)
        self._built = built.objects["own"]["others"] | built.large if client.resume else {}

    def save(self, draft: Draft) -> None:
        """Add the location."""
        draft.own[_KEY] = list(self._location)

    def load(self, resume: Resume) -> None:
        """Drop the values that `--reset` names. Raises StateMismatchError if others lead to the original's files."""
        own, built, self._built = resume.own, self._built, {}
        if _KEY in own:
            self._location = self._location._replace(since=Location(*own[_KEY]).since)
        if (find := _finder(self._client, own)) is None:
            return
        refuse_copied_trainer(self._client, own)
        found = [(each, path) for each in _values(resume, built) if (path := find(each.tree))]
        if left := {each.name: path for each, path in found if each.name not in Settings().reset()}:
            flags = " ".join(f"--reset {shlex.quote(name)}" for name in left)
            name, path = next(iter(left.items()))
            advice = f"To go on without such paths, launch once with {flags}"
            raise StateMismatchError(printable(_REFUSAL % (own[_KEY][0], f"`{name}`", path, advice)))
        for each, _ in found:
            each.drop()
            own.get("checksums", {}).pop(each.name, None)
            resume.context.amended.append(f"`{each.name}`")


def refuse_copied_trainer(client: Client, own: Tree) -> None:
    """Raise StateMismatchError if a framework's state in this savepoint leads to the files of another run."""
    if (find := _finder(client, own)) is not None and (path := find(own.get("marked"))):
        raise StateMismatchError(_REFUSAL % (own[_KEY][0], "the Trainer", path, _WITH_A_TRAINER))


def is_of_original(text: str, then: Location, now: Location) -> bool:
    """Return whether a string is the path of an output of the run at `then`, and not of its copy at `now`."""
    if "\0" in text or not ("/" in text or "." in text):
        return False
    path, (old, new) = _resolved(text, now.directory), _roots(then.folder, now.folder)
    is_within = path.is_relative_to(old) and not new.is_relative_to(old)
    if _URL in text:
        return is_within
    is_own = new.is_relative_to(path) or (path.is_relative_to(new) and not old.is_relative_to(new))
    if is_own or path != _resolved(text, then.directory):
        return False
    was_copied = is_within and os.path.lexists(new / path.relative_to(old))
    if not (was_copied or os.path.isdir(then.folder) or (_URL in then.folder and _URL in now.folder)):
        return False  # the run has moved
    try:
        return os.stat(path).st_mtime >= then.since - _TICK  # an older file is an input
    except OSError:
        return is_within and "/" in text


def _resolved(text: str, directory: str) -> PurePath:
    return PurePath(text if _URL in text else os.path.realpath(os.path.join(directory, text)))


def _roots(then: str, now: str) -> tuple[PurePath, PurePath]:
    """Return two checkpoint folders without the end that they share: the folders of the two runs."""
    old, new = PurePath(then), PurePath(now)
    while old.name and old.name == new.name:
        old, new = old.parent, new.parent
    return old, new


def _location_of(client: Client) -> Location:
    folder = client.checkpoint
    return Location(folder if _URL in folder or not folder else os.path.realpath(folder), os.getcwd(), client.began)


def _finder(client: Client, own: Tree) -> Callable[[Any], str] | None:
    """Return a function that gives a tree's first path of the original, or ""; None if the run is where it was."""
    if _KEY not in own or not (client.is_new_launch or client.replays):
        return None
    then, now = Location(*own[_KEY]), _location_of(client)
    if then.folder in ("", now.folder) or not now.folder or _is_same_folder(then.folder, now.folder):
        return None
    is_foreign = cache(partial(is_of_original, then=then, now=now))
    return lambda tree: next(filter(is_foreign, _strings(tree, own["rare"])), "")


def _is_same_folder(one: str, other: str) -> bool:
    return os.path.isdir(one) and os.path.isdir(other) and os.path.samefile(one, other)


def _strings(tree: Any, parts: Mapping[str, Any]) -> Iterator[str]:
    """Yield the strings in a tree, and in the large parts to which it refers."""
    match tree:
        case str() | PurePath():
            yield str(tree)
        case ["part", str(key)] if key in parts:
            yield from _strings(parts[key], parts)
        case [(str("atoms"),), Tensor() as packed]:
            yield from _strings(json.loads(bytes(memory_of(packed))), parts)
        case dict() | list() | tuple() | set():
            for each in [*tree, *tree.values()] if isinstance(tree, dict) else tree:
                yield from _strings(each, parts)


def _values(resume: Resume, built: Tree) -> Iterator[_Value]:
    """Yield the script's saved values, once for each moment that the savepoint has of them."""
    objects = [each["objects"]["own"] for each in moments(resume.own)]
    for values in (each["values"] for each in objects):
        yield from (_Value(f"state.{name}", each, partial(values.pop, name)) for name, each in values.items())
    for states in [*(each["others"] for each in objects), resume.shared["objects"]]:
        for name in filter(built.__contains__, states):
            yield from _entries(name, states, built[name])
    for tree in filter(None, variables(resume.own)):
        own, changes = tree["variables"], tree["changes"]
        yield from (_Value(name, each, partial(own.pop, name)) for name, each in own.items())
        for path, change in changes.items():
            if change[0] != "fields":
                yield _Value(shown_name(path), change, partial(changes.pop, path))
                continue
            for key, each in zip(change[1][::2], change[1][1::2], strict=True):
                is_attribute = type(key) is str and key.isidentifier() and not path.startswith("global ")
                name = shown_name(f"{path}.{key}" if is_attribute else path)
                yield _Value(name, (key, each), partial(_drop_field, change[1], key))


def _entries(name: str, states: Tree, built: Any) -> list[_Value]:
    """Return the entries of a tracked object's `state_dict`, which fall back to those of the set-up."""
    state = states[name]
    if not (isinstance(state, dict) and isinstance(built, dict) and state.keys() == built.keys()):
        return [_Value(name, state, partial(states.update, {name: built}))]
    return [_Value(f"{name}.{key}", each, partial(state.update, {key: built[key]})) for key, each in state.items()]


def _drop_field(pairs: list[Any], key: Any) -> None:
    start = 2 * pairs[::2].index(key)
    del pairs[start : start + 2]
