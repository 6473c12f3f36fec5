"""Restores the named values into the objects that the script's other variables refer to.

A savepoint holds copies. So it also identifies each list, dictionary and tensor, in two ways:

- Its *origin* is the point at which the script had newly put it into the state, and its path there. A resume passes
  these points again: `track`, the end of the set-up, and the start of each loop.
- Its *serial* is the same in each start. A resume loads several times, and the script can take the object in between.
"""

import os
import re
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cache
from itertools import count
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.state.values import Values
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.checksum import checksum
from coxless._internal.trees.in_place import overwrite
from coxless._internal.trees.mapping import ATOMS, mapped
from coxless._internal.trees.pieces import same_trees
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.inexact import Inexact
from coxless.savepoints.rank.state.views import by_path, restore_views, shared_storages

_TRACK, _SET_UP, _VARIABLE = "track", "set-up", "variable"
_MUTABLE = (list, dict, Tensor)
_POSITION = re.compile(r"\[\d+ of \d+\]")
_OTHER_COUNT = Inexact(
    "The code before the loop has added another number of lists, dicts or tensors to `state.%s` than in the start "
    "that saved it. It has its saved items, and a variable for an added one is now a separate copy. Add the same "
    "number in each start, or keep them in a dict."
)
_TWO_OBJECTS = Inexact(
    "The script has two variables for `state.%s`: the one that it gave to track(), and one that it read from the "
    "state before the loop. After this resume the second is a separate copy. Use only one of them."
)
_OLD_CHECKPOINT = (
    "The checkpoint is of coxless 0.5.0 or earlier, so `state.%s` is now a separate copy of the variable that the "
    "script gave to track(). Use only one of them."
)


class _Identity(NamedTuple):
    serial: int
    address: int
    """The `id`, by which the inference knows an object that a loop has made."""
    is_ordered: bool
    point: str = ""
    path: str = ""


class Aliases:
    """The identities of the named values' mutable objects.

    Args:
        values: As `track` was given them.
        weights: Returns a tree of the tracked tensors, which are restored in another way.
        warn: Called like `Logger.warning`.
        is_explicit: Whether `track` fills its arguments. With inferred state they stay initial until the loop
            resumes, as all variables do, and the state holds *stand-ins* meanwhile.
        may_differ: Whether this start may have another script or number of ranks than its savepoint.
    """

    def __init__(
        self,
        values: Values,
        weights: Callable[[], object],
        warn: Callable[..., None],
        *,
        is_explicit: bool,
        may_differ: bool,
    ) -> None:
        self._values, self._weights, self._warn, self._may_differ = values, weights, warn, may_differ
        self._given = {name: each for name, each in vars(values).items() if type(each) not in ATOMS}
        self._checksums = {} if is_explicit else {name: _checksum(each) for name, each in self._given.items()}
        self._stand_ins: dict[str, Any] | None = None if is_explicit else {}
        self._variables = Variables({}, warn=warn)
        self._serials = count(int.from_bytes(os.urandom(6)))  # apart from those of other starts
        self._by_serial: dict[int, Any] = {}
        self._copies = WeakValueDictionary[int, Tensor]()
        """By id, the tensors that a resume has made, and not the script."""
        self._by_origin = {_TRACK: dict(mutable_objects(values))}
        self._patterns: dict[str, set[str]] = {}
        """By point, the paths of this start's new objects, without their positions in lists."""

    def end_set_up(self) -> None:
        """Note the objects that the script has added since `track`."""
        self._note_new(_SET_UP)

    def begin_loop(self, depth: int, name: str, variables: Variables) -> None:
        """Note the objects that the code before this loop has added."""
        self._variables = variables
        self._note_new(f"{depth} {name}")

    def end_loop(self) -> None:
        """Register the objects that a loop has added, so that the next loop does not take them for its head's."""
        self._register([each for _, each in mutable_objects(self._values)])

    def _note_new(self, point: str) -> None:
        known, values = set(map(id, self._by_serial.values())), vars(self._values).items()
        self._by_origin[point] = {name + path: each for name, value in values for path, each in _new_in(value, known)}
        self._patterns[point] = {_POSITION.sub("[]", path) for path in self._by_origin[point]}
        self._register([each for _, each in mutable_objects(self._values)])

    def _register(self, objects: Collection[object]) -> dict[int, int]:
        """Return the serials of these objects by id. Release all others, since they have left the state."""
        known = {id(each): serial for serial, each in self._by_serial.items()}
        serials = {key: known.get(key) or next(self._serials) for key in map(id, objects)}
        self._by_serial = {serials[id(each)]: each for each in objects}
        for point in [*self._by_origin][1:]:
            if kept := {path: each for path, each in self._by_origin.pop(point).items() if id(each) in serials}:
                self._by_origin[point] = kept
        return serials

    def state_dict(self) -> dict[str, Any]:
        """Return the identities by path, the shared storages, and the checksums of the initial values."""
        objects, of_variables = dict(mutable_objects(self._values)), self._variables.paths()
        serials = self._register(objects.values())
        origins = {key: (_VARIABLE, of_variables[key]) for key in serials if key in of_variables}
        for point, then in reversed(self._by_origin.items()):
            origins |= {id(each): (point, path) for path, each in then.items()}
        identities = {
            path: [serials[id(each)], id(each), type(each) is OrderedDict, *origins.get(id(each), ())]
            for path, each in objects.items()
        }
        tensors = {id(each): (path, each) for path, each in reversed(objects.items()) if isinstance(each, Tensor)}
        is_rebuilt = all(origins.get(key, ("",))[0] == _TRACK for key in tensors)
        storages = [] if is_rebuilt else shared_storages(dict(tensors.values()), self._weights())
        return {"checksums": self._checksums, "identities": identities, "storages": storages}

    def restore(self, copies: Mapping[str, Any], state: Mapping[str, Any] | None, *, in_set_up: bool) -> dict[str, Any]:
        """Return the saved values, made of the script's own objects. One that was not saved stays as given.

        state: the `state_dict` of the same moment; None in a checkpoint of 0.5.0 or earlier.
        """
        if state is None:
            for name in sorted(self._given.keys() & copies.keys()):
                if any(id(each) in self._variables.paths() for _, each in _within(self._given[name], name)):
                    self._warn(_OLD_CHECKPOINT, name)
            return dict(copies)
        if not in_set_up:
            self._replace_stand_ins()
        done, weights = set[int](), cache(lambda: set(map(storage_of, by_path(self._weights()).values())) - {0})
        unedited = {name for name, each in self._checksums.items() if state["checksums"].get(name) == each}

        def items_of(copy: Any, path: str) -> dict[Any, Any]:
            return {key: restored(each, f"{path}[{key!r}]") for key, each in _items(copy)}

        def restored(copy: Any, path: str) -> Any:
            if isinstance(copy, tuple):
                return tuple(items_of(copy, path).values())
            if not isinstance(copy, _MUTABLE) or path not in state["identities"]:
                return copy
            identity = _Identity(*state["identities"][path])
            if identity.serial in done:
                return self._by_serial[identity.serial]
            done.add(identity.serial)
            own = self._by_serial[identity.serial] = self._find(identity, copy)
            if self._may_have_edits(own, identity, unedited):
                return own
            if not isinstance(own, Tensor):
                _refill(own, items_of(copy, path))
            elif own is not copy and storage_of(own) not in weights():
                overwrite(own, copy)
            return own

        values = {name: restored(each, name) for name, each in copies.items()}
        if state["storages"]:
            self._restore_views(state["storages"], values)
        return self._given | values

    def _restore_views(self, storages: list[dict[str, list[Any]]], values: Mapping[str, Any]) -> None:
        objects = (each for name, value in values.items() for each in _within(value, name))
        tensors = {path: each for path, each in objects if isinstance(each, Tensor)}
        copies = {path: each for path, each in tensors.items() if self._copies.get(id(each)) is each}
        built = {path: each for path, each in tensors.items() if path not in copies}
        restore_views(storages, copies, built, self._weights(), self._warn)

    def _find(self, identity: _Identity, copy: Any) -> Any:
        """The object of this start that takes the contents of a saved one."""
        objects = self._by_origin.get(identity.point, {})
        if identity.point == _TRACK and self._stand_ins is not None:
            objects = self._stand_ins
        own = objects.get(identity.path)
        if own is None and _POSITION.sub("[]", identity.path) in self._patterns.get(identity.point, ()):
            self._warn(_OTHER_COUNT, _POSITION.split(identity.path)[0])
        if identity.point == _VARIABLE and _equals(variable := self._variables.reached().get(identity.path), copy):
            own = variable
        of_loop = self._variables.restored().get(identity.address)  # a variable that a loop has assigned
        _share_memory(of_loop, own)
        new: Any = OrderedDict() if identity.is_ordered else copy
        candidates = of_loop, own, self._by_serial.get(identity.serial), new
        found = objects[identity.path] = next((each for each in candidates if _kind(each) is _kind(copy)), copy)
        if isinstance(found, Tensor) and (found is copy or found is of_loop):
            self._copies[id(found)] = found
        return found

    def _may_have_edits(self, own: object, identity: _Identity, unedited: set[str]) -> bool:
        """Whether the inference has restored this object already, with edits that its saved copy would undo."""
        if not self._may_differ or id(own) not in self._variables.paths() or identity.point in ("", _VARIABLE):
            return False
        return identity.point != _TRACK or identity.path.partition("[")[0] not in unedited

    def _replace_stand_ins(self) -> None:
        """Go on with the arguments of `track`, unless the script has taken a stand-in, as in `log = state.log`."""
        given, of_variables = self._by_origin[_TRACK], self._variables.paths()
        for path, stand_in in (self._stand_ins or {}).items():
            if id(stand_in) not in of_variables:
                continue
            if _share_memory(stand_in, original := given.get(path)):
                given[path] = original if id(original) in of_variables else stand_in
            elif id(original) in of_variables:
                self._warn(_TWO_OBJECTS, path)
            else:
                given[path] = stand_in
        self._stand_ins = None


def mutable_objects(values: Values) -> Iterator[tuple[str, Any]]:
    """Yield the lists, dictionaries and tensors within the named values, with paths such as `curves['loss'][0]`."""
    for name, value in vars(values).items():
        yield from _within(value, name)


def _within(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, _MUTABLE):
        yield path, value
    for key, each in _items(value) if isinstance(value, list | tuple | dict) else ():
        if type(each) not in ATOMS:
            yield from _within(each, f"{path}[{key!r}]")


def _new_in(value: Any, known: set[int]) -> list[tuple[str, Any]]:
    """The mutable objects whose ids are not known, with their paths below this value.

    A resume adds them to lists that have grown meanwhile. So a position counts only the items with a new object,
    as in `rows[0 of 2]`. With another total no path matches, since the order alone cannot tell which one is missing.
    """
    found = [("", value)] if isinstance(value, _MUTABLE) and id(value) not in known else []
    items = _items(value) if isinstance(value, list | tuple | dict) else ()
    below = [(key, new) for key, each in items if type(each) not in ATOMS and (new := _new_in(each, known))]
    for index, (key, new) in enumerate(below):
        position = f"{index} of {len(below)}" if isinstance(value, list) else repr(key)
        found += [(f"[{position}]{path}", each) for path, each in new]
    return found


def _equals(variable: object, copy: object) -> bool:
    try:
        return same_trees(variable, copy)
    except TypeError:  # after an edit it can be anything
        return False


def _items(container: Any) -> Iterator[tuple[Any, Any]]:
    return iter(container.items()) if isinstance(container, dict) else enumerate(container)


def _kind(value: object) -> type | None:
    return next((each for each in (Counter, *_MUTABLE) if isinstance(value, each)), None)


def _refill(container: Any, items: dict[Any, Any]) -> None:
    if isinstance(container, list):
        container[:] = items.values()
    else:
        container.clear()
        container.update(items)


def _share_memory(tensor: object, original: object) -> bool:
    """Make a tensor an alias of the original, which may be a view. Return whether both are tensors that allow it."""
    if not (
        isinstance(tensor, Tensor) and isinstance(original, Tensor) and storage_of(tensor) and storage_of(original)
    ):
        return False
    own, other = local(tensor), local(original)
    if len({(each.shape, each.dtype, each.device, each.is_inference()) for each in (own, other)}) > 1:
        return False
    own.data = other.data
    return True


def _checksum(value: object) -> int:
    return checksum(mapped(value, lambda tensor: local(tensor).detach()), thorough=True)[0]
