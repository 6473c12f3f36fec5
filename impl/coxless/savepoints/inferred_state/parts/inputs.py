"""Checks that the set-up has computed the same data as before: label maps, splits, statistics and other tables.

No savepoint holds them, since the training leaves them alone. No sample is loaded, since that could change a dataset.
"""

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import version_of
from coxless._internal.state.changes import UNKNOWN, Change
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.checksum import checksum
from coxless._internal.trees.mapping import mapped
from coxless.savepoints._internal.introspection.kinds import may_be_address
from coxless.savepoints._internal.plain import OPAQUE, plain
from coxless.savepoints.inferred_state.parts.scope import Scope
from coxless.savepoints.inferred_state.script import timers
from coxless.savepoints.inferred_state.variables.carrier import Carrier, carrier_of
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.state.tensors import Tensors
from coxless.savepoints.rank.state.things import is_a

_TABLES, _ITEMS, _NUMBERS = 256, 512, 1 << 16
"""The most tables that are compared, items of a container, and numbers of a tensor."""
_SHORT = 16
"""A container up to this length is a setting, which the user may edit. Only another order of it is a difference."""

Digest = tuple[int, int | None]
"""Of the contents; and for a short container also of the contents in any order."""
Sums = tuple[float, float, float]
"""Of a table of floats: the norm, a sum that depends on the order, and the relative error that rounding may cause."""
_ROUNDING = 1e-5


class Inputs(Part):
    """Keeps a digest of each table that the outermost loop can reach, until the training changes that table."""

    observes = "compare the data of the set-up"

    def __init__(self, tensors: Tensors, scope: Scope) -> None:
        self._tensors, self._scope = tensors, scope
        self._carriers: list[Carrier] = []
        self._digests: dict[str, Digest] = {}
        self._sums: dict[str, Sums] = {}

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Take the digests, before any variable is restored."""
        self._carriers[loop.depth :] = [carrier_of(loop.variables)]
        if not loop.depth:
            self._digests, objects = dict(islice(self._find(), _TABLES)), self._carriers[0].baseline.objects
            self._sums = {path: found for path in self._digests if (found := sums(objects[path]))}

    def _find(self) -> Iterator[tuple[str, Digest]]:
        baseline, tracked = self._carriers[0].baseline, {0}
        mapped(self._tensors.state_dict(), lambda each: tracked.add(storage_of(each)))
        for path, value in baseline.objects.items():
            is_state = id(value) in baseline.left_alone or (isinstance(value, Tensor) and storage_of(value) in tracked)
            if baseline.paths[id(value)] == path and not is_state and (found := digest(value)) is not None:
                yield path, found

    def save(self, draft: Draft) -> None:
        """Add the digests of the tables that no loop has changed."""
        for carrier in self._carriers:
            for key in carrier.baseline.changed:
                self._digests.pop(self._carriers[0].baseline.paths.get(key, ""), None)
        objects = self._carriers[0].baseline.objects
        for place in self._scope.changed() if self._digests else ():
            for path in (place.label, f"__main__.{place.label}"):
                if path in self._digests and place.value is not objects.get(path, place.value):  # it is replaced
                    del self._digests[path]
        draft.own["inputs"], draft.own["sums of inputs"] = dict(self._digests), self._sums

    def verify(self, resume: Resume) -> None:
        """Name the tables that differ, and that the resume has not restored."""
        if (saved := resume.own.get("inputs")) is None:
            return
        built, objects = self._digests, self._carriers[0].baseline.objects
        restored = {key[2] for key in (*resume.shared["in place"], *resume.own["items"])}
        self._digests = {
            path: each for path, each in built.items() if path not in restored and digest(objects[path]) == each
        }
        if resume.resized or resume.context.allows_other_data:
            return
        other = [path for path, each in self._digests.items() if differs(saved.get(path, each), each)]
        for path in [each for each in other if resume.context.is_script_edited and _is_a_setting(objects[each])]:
            other.remove(path)
            resume.context.note(Change(f"`{path.removeprefix('__main__.')}`", UNKNOWN, plain(objects[path]), True))
        resume.context.verified.append("samples of the set-up's data")
        if other := other and self._unexplained(other, resume):
            names = ", ".join(f"`{path.removeprefix('__main__.')}`" for path in other[:4])
            resume.context.other_inputs = (
                f"the set-up has computed other contents, or another order, for {names}. Unless you mean that, seed "
                "what draws them, and sort sets and lists of files."
            )

    def _unexplained(self, paths: list[str], resume: Resume) -> list[str]:
        """Leave out the tables that differ only by the rounding of a kernel, or by memory that nothing has written."""
        baseline, context, then = self._carriers[0].baseline, resume.context, resume.own.get("sums of inputs", {})
        empty = timers.uninitialized(timers.parsed(timers.sources(baseline, baseline.watched)))
        found = []
        for path in paths:
            value = baseline.objects[path]
            if path in then and path in self._sums and are_close(then[path], self._sums[path]):
                context.is_rounded = True
            elif not isinstance(value, Tensor | np.ndarray) or empty.isdisjoint(re.findall(r"\w+", path)):
                found.append(path)
            elif isinstance(value, np.ndarray) or version_of(value):  # the set-up may have filled a part of it
                context.amended.append(f"`{path.removeprefix('__main__.')}` (allocated without contents)")
        return found


def _is_a_setting(value: Any) -> bool:
    """Whether it is a short tensor or array, such as the weights of some classes."""
    return isinstance(value, Tensor | np.ndarray) and math.prod(value.shape) <= _SHORT and plain(value) is not OPAQUE


def differs(then: Digest, now: Digest) -> bool:
    """Return whether data has changed, or a setting has only changed its order."""
    return then[0] != now[0] and then[1] == now[1]


def sums(value: Any) -> Sums | None:
    """Return the sums of the numbers that `digest` covers; None unless they are floats."""
    if isinstance(value, Tensor) and value.is_floating_point():
        error, numbers = torch.finfo(value.dtype).eps, _head(value).cpu().double().numpy().ravel()
    elif isinstance(value, np.ndarray) and value.dtype.kind == "f":
        error, numbers = np.finfo(value.dtype).eps, np.frombuffer(_head(value), value.dtype).astype(float)
    else:
        return None
    with np.errstate(all="ignore"):  # unwritten memory has any bits
        weights = 1 + np.arange(len(numbers)) * 0.618034 % 1
        return math.sqrt((numbers * numbers).sum()), float((numbers * weights).sum()), max(_ROUNDING, float(error))


def are_close(then: Sums, now: Sums) -> bool:
    """Return whether two tables differ only by rounding."""
    margin = 2 * now[2] * min(then[0], now[0])
    return math.isfinite(margin) and abs(then[0] - now[0]) <= margin and abs(then[1] - now[1]) <= margin


def digest(value: Any) -> Digest | None:
    """Return the digest of a table of numbers or strings; None for anything else. Its cost has a bound."""
    if (isinstance(value, Tensor) and storage_of(value)) or (type(value) is np.ndarray and not value.dtype.hasobject):
        return _checksum([[*value.shape], _head(value)]), None
    if is_a(value, "datasets", "Dataset"):
        with suppress(AttributeError):  # another version
            return _checksum([len(value), _columns(value.data), value._indices and _columns(value._indices)]), None
    if type(value) in (list, tuple) and len(value) > 1:
        keys, items = [], list(map(_plain, value[:: len(value) // _ITEMS + 1]))
    elif isinstance(value, dict) and 1 < dict.__len__(value) <= _NUMBERS and _numbers_labels(value):
        pairs = sorted(dict.items(value))[:: len(value) // _ITEMS + 1]
        keys, items = [_plain(key) for key, _ in pairs], [_plain(each) for _, each in pairs]
    else:
        return None
    if all(each is None for each in items):
        return None
    unordered = _checksum([keys, sorted(map(repr, items))]) if len(value) <= _SHORT else None
    return _checksum([len(value), keys, items]), unordered


def _numbers_labels(table: dict[Any, Any]) -> bool:
    """Whether it maps names to consecutive numbers, or those to names, as a vocabulary does and no config."""
    keys, values = dict.keys(table), dict.values(table)
    kinds = set(map(type, keys)), set(map(type, values))
    if kinds not in (({str}, {int}), ({int}, {str}), ({int}, {int})):
        return False
    numbers = set(values if kinds[1] == {int} else keys)
    return bool(len(numbers) == len(table) == max(numbers) - min(numbers) + 1)


def _head(numbers: Any, most: int = _NUMBERS) -> Any:
    numbers = local(numbers).detach() if isinstance(numbers, Tensor) else numbers
    while numbers.ndim > 1 and len(numbers) and np.prod(numbers.shape[1:]) > most:
        numbers = numbers[0]
    head = numbers[: most // max(int(np.prod(numbers.shape[1:])), 1)] if numbers.ndim else numbers
    return head if isinstance(head, Tensor) else head.tobytes()


def _columns(table: Any) -> list[Any]:
    """The first rows of an Arrow table, in its columns of integers, such as labels and indices."""
    return [each[:_ITEMS].to_pylist() for each in table.columns if str(each.type).startswith(("int", "uint"))]


def _plain(item: Any, depth: int = 0) -> Any:
    """What is the same of an item on every machine; None if nothing is known of it."""
    if type(item) is str or isinstance(item, os.PathLike):
        return os.path.basename(item)[:64]  # each machine may have its own copy of the files
    if type(item) in (int, float, bool) and not may_be_address(item):
        return item
    if type(item) in (tuple, list, dict) and not depth:
        parts = [_plain(each, 1) for each in islice(item.values() if type(item) is dict else item, 8)]
        return parts if any(each is not None for each in parts) else None
    return None


def _checksum(tree: Any) -> int:
    return checksum(tree, thorough=True)[0]
