"""The plain attributes of an object at one moment, and a fast check of many objects for changes."""

from collections.abc import Iterable
from itertools import chain, repeat
from operator import is_
from typing import Any

import torch
from torch import Tensor

from coxless._internal.pytorch.private import BUFFERS, MODULE_INTERNALS, TOOL_PREFIXES
from coxless._internal.trees.mapping import ATOMS
from coxless.training.state.attributes.values import MISSING, is_plain
from coxless.training.state.containers import MOST_ITEMS, Copied, copied, has_changed, parts_of, refill


class Shallow:
    """The plain attributes of `owner`, with shallow copies of the containers among them. No tensor is copied."""

    def __init__(self, owner: object) -> None:
        self.owner, self.size, self.values = owner, len(vars(owner)), _plain_attributes(owner)
        self.containers: dict[str, list[Copied]] = {}
        self.tensors: dict[str, list[Tensor]] = {}
        for name, value in self.values.items():
            for part in () if type(value) in ATOMS else parts_of([value]):
                if not isinstance(part, Tensor):
                    self.containers.setdefault(name, []).append(copied(part))
                elif is_plain(part):
                    self.tensors.setdefault(name, []).append(part)

    def changes(self, owner: object) -> dict[str, Any]:
        """Return the present value of each attribute that differs in `owner`: the same object, or one in its place."""
        now = _plain_attributes(owner)
        return {
            name: value
            for name, value in (dict.fromkeys(self.values, MISSING) | now).items()
            if not _is_same(value, self.values.get(name, MISSING))
            or (name in self.containers and any(has_changed(*each) for each in self.containers[name]))
        }

    def earlier(self) -> dict[int, Any]:
        """Return the copies of the containers, by the `id` of each container."""
        return {id(container): contents for container, contents in chain.from_iterable(self.containers.values())}

    def restore(self) -> None:
        """Give the owner these attributes again, and the containers their contents."""
        for name in self.changes(self.owner):
            assign(self.owner, name, self.values.get(name, MISSING))
            refill(self.containers.get(name, ()))


def assign(owner: object, name: str, value: object) -> None:
    """Set a plain attribute without calling `__setattr__`, or delete it if `value` is `MISSING`."""
    attributes = vars(owner)
    if value is MISSING:
        attributes.pop(name, None)
        return
    attributes[name] = value
    if isinstance(buffers := attributes.get(BUFFERS), dict):  # the attribute may have made way for a buffer
        buffers.pop(name, None)


def _plain_attributes(owner: object) -> dict[str, Any]:
    held = vars(owner)
    return {name: held[name] for name in held if name not in MODULE_INTERNALS and not name.startswith(TOOL_PREFIXES)}


def _is_same(one: Any, other: Any) -> bool:
    if one is other or type(one) is not type(other):
        return one is other
    if type(one) is tuple:
        return len(one) == len(other) and all(map(_is_same, one, other, strict=True))
    is_value = type(one) in ATOMS or type(one) is torch.device or callable(one)
    return not isinstance(one, Tensor) and is_value and (one == other) is True


class Unchanged:
    """Checks in a few bulk calls that many objects still have the attributes of their `Shallow`s."""

    def __init__(self, shallows: Iterable[Shallow]) -> None:
        shallows = list(shallows)
        copies = [each for shallow in shallows for copies in shallow.containers.values() for each in copies]
        self._sized = [*(vars(each.owner) for each in shallows), *(container for container, _ in copies)]
        self._sizes = [*(each.size for each in shallows), *(len(contents) for _, contents in copies)]
        short = [each for each in copies if len(each[1]) <= MOST_ITEMS]
        self._lists = [container for container, _ in short if not isinstance(container, dict)]
        self._items = [item for container, items in short if not isinstance(container, dict) for item in items]
        tables = [(vars(each.owner), each.values) for each in shallows]
        tables += [each for each in short if isinstance(each[0], dict)]
        self._tables = [table for table, contents in tables for _ in contents]
        self._keys = [key for _, contents in tables for key in contents]
        self._values = [value for _, contents in tables for value in contents.values()]

    def __bool__(self) -> bool:
        values = map(dict.get, self._tables, self._keys, repeat(MISSING), strict=False)
        return (
            list(map(len, self._sized)) == self._sizes
            and all(map(is_, values, self._values, strict=True))
            and all(map(is_, chain.from_iterable(self._lists), self._items, strict=True))
        )
