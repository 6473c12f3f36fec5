"""The attributes of a tracked object that are left to its own `load_state_dict`, and a check that it restores them."""

from collections.abc import Container, Iterable, Iterator, Mapping
from inspect import unwrap
from types import CodeType, FunctionType
from typing import Any

import xxhash
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coxless._internal.pytorch.private import LAST_RATES
from coxless.savepoints._internal.introspection.kinds import (
    ATOMS,
    NUMERIC,
    SETS,
    Kind,
    contents,
    fields,
    kind_of,
    may_be_address,
)
from coxless.savepoints._internal.introspection.libraries import Without
from coxless.savepoints._internal.observers import observing
from coxless.savepoints._internal.pytorch.state_dicts import read_state
from coxless.savepoints.inferred_state.script.liveness import attribute_chains, names_in
from coxless.savepoints.inferred_state.variables.bookkeeping import bookkeeping, is_among
from coxless.savepoints.inferred_state.variables.snapshot import fingerprint
from coxless.savepoints.rank.parts.part import Draft, Part, Resume

_COMPUTED = frozenset({"__dict__", "vars", "setattr", "__setattr__"})
_DEEPEST = 6
_NOT_RESTORED = (
    "load_state_dict has not restored {}. Let state_dict and load_state_dict cover all of it, or name a cache in "
    "not_carried."
)

Chain = tuple[str, ...]
"""Attributes from `self` on. An empty last one marks an assignment."""


class Restored(Part):
    """The code of `load_state_dict` tells which attributes it uses. All others are carried like those of any object."""

    def __init__(self, objects: Mapping[str, Any], tracked: Iterable[object]) -> None:
        """objects: by name, as they are built. tracked: all that is saved by itself."""
        self._objects = {name: each for name, each in objects.items() if kind_of(type(each)) is Kind.OBJECT}
        self._tracked = set(map(id, tracked))
        self._built = self._checksums()
        self.left_alone: list[Without] = []

    def find(self, carried: Container[str] = ()) -> None:
        """Fill `left_alone`, with nothing of the carried ones. It may call `state_dict`, which may be a collective."""
        self.left_alone = []
        for name, owner in self._objects.items():
            if name in carried:
                self.left_alone.append(Without(owner, (), is_tracked=True))
                continue
            chains, is_computed = _closure(type(owner), {("load_state_dict",)})
            if is_computed and isinstance(state := read_state(owner), Mapping):
                chains |= {(key, "") for key in state}
            self.left_alone += _used(owner, chains)

    def attach(self, resume: Resume | None) -> None:
        """Find the attributes that each `load_state_dict` restores."""
        self.find()

    def save(self, draft: Draft) -> None:
        """Add the checksums of the attributes that have changed."""
        now = self._checksums()
        draft.own["checksums"] = {path: each for path, each in now.items() if self._built.get(path) != each}

    def verify(self, resume: Resume) -> None:
        """Name what a `load_state_dict` has left out."""
        if resume.resized:
            return
        saved, now = resume.own.get("checksums", {}), self._checksums()
        if resume.context.is_edited:  # the rates that a scheduler remembers follow an edit
            saved = {path: each for path, each in saved.items() if not path.endswith(LAST_RATES)}
        if lost := ", ".join(f"`{path}`" for path, each in saved.items() if now.get(path) != each):
            resume.context.lose(_NOT_RESTORED.format(lost))

    def _checksums(self) -> dict[str, str]:
        return {
            f"{name}.{key}": _checksum(value, self._tracked)
            for name, owner in self._objects.items()
            for key, value in _own_fields(owner).items()
        }


def _checksum(value: Any, skipped: Container[int]) -> str:
    """Of all the numbers and strings in a value. skipped: the ids of objects that are left out."""
    with observing("check what a load_state_dict restores"):
        return xxhash.xxh3_64_hexdigest(ascii(_plain(value, skipped, 0)).encode())
    return ""


def _plain(value: Any, skipped: Container[int], depth: int) -> object:
    """Its numbers and strings, alike in each process and in any type or order that a container may come back in."""
    kind = kind_of(type(value))
    if kind is Kind.ATOM:
        return None if may_be_address(value) else value
    if id(value) in skipped or depth > _DEEPEST:
        return None
    if kind in NUMERIC or isinstance(value, Tensor):
        return fingerprint(value)
    if kind is Kind.MAPPING or _has_attributes(value):
        items = list((fields(value) if kind is Kind.MAPPING else _own_fields(value)).items())
        return sorted(repr(_plain(each, skipped, depth)) for each in items)
    if kind in (Kind.COLLECTION, Kind.TUPLE):
        plain = [_plain(each, skipped, depth + 1) for each in contents(value)]
        return sorted(map(repr, plain)) if isinstance(value, SETS) else plain
    return None


def _has_attributes(value: object) -> bool:
    return kind_of(type(value)) is Kind.OBJECT and not isinstance(value, Optimizer | DataLoader)


def _own_fields(owner: object) -> dict[str, Any]:
    ignored = bookkeeping(owner, tracked=True)
    return {key: value for key, value in fields(owner).items() if not is_among(key, ignored)}


def used_by(owner: object, methods: Iterable[str]) -> list[Without]:
    """Return the attributes that these methods of an object assign or fill."""
    chains, is_computed = _closure(type(owner), {(each,) for each in methods if hasattr(type(owner), each)})
    chains |= {(key, "") for key in fields(owner) if is_computed}
    return [each._replace(is_tracked=False) for each in _used(owner, chains) if each.names]


def _used(owner: Any, chains: set[Chain], depth: int = 0) -> Iterator[Without]:
    names = {chain[0] for chain in chains if chain[1:] == ("",)}
    for name, value in fields(owner).items():
        within = {chain[1:] for chain in chains if chain[0] == name}
        if name in names or not within or type(value) in ATOMS:
            continue
        if () not in within and _has_attributes(value) and depth < _DEEPEST:
            within, is_computed = _closure(type(value), within)
            if not is_computed:
                yield from _used(value, within, depth + 1)
                continue
        names.add(name)  # It is filled in place.
    yield Without(owner, names, is_tracked=True)


def _closure(cls: type, chains: set[Chain]) -> tuple[set[Chain], bool]:
    """Adds the chains of the methods that these call. True if one of them may compute the names of attributes."""
    waiting, found, is_computed = list(chains), set[Chain](), False
    while waiting:
        if (chain := waiting.pop()) not in found:
            found.add(chain)
            is_computed |= chain[0] in _COMPUTED
            for code in _code_of(cls, chain[0]):
                waiting += attribute_chains(code)
                is_computed |= not _COMPUTED.isdisjoint(names_in(code))
    return found, is_computed


def _code_of(cls: type, name: str) -> Iterator[CodeType]:
    """That of a method or a property, and that of the base classes for as long as it may call theirs."""
    for member in (vars(base)[name] for base in cls.__mro__ if name in vars(base)):
        parts = (member.fget, member.fset) if isinstance(member, property) else (member,)
        functions = [unwrap(each) for each in parts if type(each) is FunctionType]
        codes = [each.__code__ for each in functions if type(each) is FunctionType]
        yield from codes
        if not any(name in names_in(code) for code in codes):
            return
