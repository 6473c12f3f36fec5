"""Turns what a loop does to its variables and objects into reads and writes of places."""

import ast
from collections.abc import Callable, Collection, Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from types import CellType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor, nn

from coxless._internal.introspection.carried.accesses import CONTENT, Accesses, Frames, Key, Place
from coxless._internal.introspection.carried.objects import (
    MISSING,
    PLAIN,
    Held,
    Kind,
    attribute_of,
    attributes_of,
    content_mark,
    draws_from,
    identity_mark,
    item_of,
    keys_of,
    kind_of,
)
from coxless._internal.trees.generators import is_generator

_MOST_PLACES = 2000
"""Beyond so many, the insides of further objects are not looked at."""
_DEPTH = 5


class Known(NamedTuple):
    """An object that exists when the loop begins. None stands for any other value."""

    label: str
    value: Any
    kind: Kind = Kind.FIXED
    is_state: bool = False
    """It is a module of the training state, whose code may still use other variables."""


class Slot(NamedTuple):
    """A variable, an attribute or an item."""

    key: Key
    label: str
    fetch: Callable[[Frames], Any] | None
    """None for a variable that ends with the call of its function."""


@dataclass
class Scope:
    """The variables that some code can name."""

    file: str
    globals: dict[str, Any]
    names: Collection[str] = ()
    frame: FrameType | None = None
    """Has the `names`, if they outlast a pass."""
    cells: dict[str, CellType] = field(default_factory=dict)
    outer: Scope | None = None
    receiver: Known | None = None
    """The first argument, for `super()`."""
    results: list[Known | None] = field(default_factory=list)

    def slot(self, name: str) -> Slot:
        """Return the variable that `name` means here."""
        if name in self.names and self.frame is None:
            return Slot((id(self), name), name, None)
        if name in self.names and self.frame is not None:
            code, number = self.frame.f_code, id(self.frame)
            is_shared = name in code.co_cellvars or name in code.co_freevars
            owner = (self.file, id(self.frame.f_locals.get(name, MISSING))) if is_shared else (number, id(code))
            return Slot((owner, name), name, lambda frames: frames[number].get(name, MISSING))
        if name in self.cells:  # a frame does not show its cells, so both know one by its value
            cell = self.cells[name]
            return Slot(((self.file, id(_inside(cell))), name), name, lambda _: _inside(cell))
        if self.outer is not None:
            return self.outer.slot(name)
        namespace = self.globals
        return Slot((id(namespace), name), name, lambda _: namespace.get(name, MISSING))


def _inside(cell: CellType) -> Any:
    with suppress(ValueError):
        return cell.cell_contents
    return MISSING


class Inline(NamedTuple):
    """A function that the body defines."""

    node: ast.FunctionDef | ast.Lambda
    scope: Scope


class Exempt(NamedTuple):
    """What a loop may change."""

    held: Held
    names: Collection[str]
    """Those that the script has declared as its own."""
    loaders: Collection[object] = ()
    """The position of an iterator over one of these is saved."""


class Places:
    """Notes the accesses of one pass, and knows the objects that it has put into its variables."""

    def __init__(self, frames: Frames, exempt: Exempt, home: Collection[str], temporaries: Collection[str]) -> None:
        """The packages `home` count as the script. Earlier loops were the first to assign the `temporaries`."""
        self.accesses, self.line = Accesses(), ""
        self.frames, self.home = frames, home
        self.new: set[str] = set()
        """The variables that this loop is the first to assign."""
        self.flags: set[Key] = set()
        """The places that were False or None. A signal handler or a thread may set those."""
        self.measured: set[Key] = set()
        """The contents that are read as a whole."""
        self._exempt, self._temporaries = exempt, temporaries
        self._aliases: dict[Key, Known | None] = {}
        self.alive: list[object] = []
        """What has its id in a key."""

    def known(self, label: str, value: Any) -> Known | None:
        """Return what is known of a value; None if the loop may change it."""
        if value is MISSING or label in self._exempt.names:
            return None
        if type(value) in PLAIN:
            return Known(label, value)
        if (value in self._exempt.held and not isinstance(value, FunctionType)) or self._is_wrapper(value):
            return Known(label, value, Kind.SCRIPT, is_state=True) if isinstance(value, nn.Module) else None
        kind, loaders = kind_of(value, self.home), self._exempt.loaders
        if loaders and hasattr(type(value), "__next__") and draws_from(value, loaders):
            return None
        self.alive.append(value)
        return Known(label, value, kind)

    def _is_wrapper(self, value: object) -> bool:
        """Return whether this is a module of torch around the training's own, as from `torch.compile`."""
        if not (isinstance(value, nn.Module) and type(value).__module__.startswith("torch.")):
            return False
        children = list(value.children())
        return bool(children) and all(each in self._exempt.held for each in (*children, *value.buffers(recurse=False)))

    def attribute(self, owner: Known, name: str) -> Slot:
        """Return the slot of an attribute. That of a dictionary may be an item."""
        value, label = owner.value, f"{owner.label}.{name}"
        if isinstance(value, dict) and attribute_of(value, name) is MISSING:
            return self.item(owner, name)._replace(label=label)
        key = id(vars(value) if isinstance(value, ModuleType) else value)
        return Slot((key, name), label, lambda _: attribute_of(value, name))

    def item(self, owner: Known, key: Hashable) -> Slot:
        """Return the slot of an item."""
        value = owner.value
        return Slot((id(value), key), f"{owner.label}[{key!r}]", lambda _: item_of(value, key))

    def load(self, slot: Slot) -> Known | None:
        """Note a read of a slot, and return what it holds."""
        if slot.fetch is None or self.accesses.is_assigned(slot.key):
            return self._aliases.get(slot.key)
        if slot.label in self._exempt.names:
            return None
        value = slot.fetch(self.frames)
        if value is False or value is None:
            self.flags.add(slot.key)
        self.accesses.read(_place_of(slot), self.line, is_new=self.is_new(slot))
        return self._aliases.get(slot.key) if self.accesses.may_be_assigned(slot.key) else self.known(slot.label, value)

    def is_new(self, slot: Slot) -> bool:
        """Return whether a slot has no value from the set-up."""
        return slot.fetch is None or slot.label in self._temporaries or slot.fetch(self.frames) is MISSING

    def store(self, slot: Slot, value: Known | None, *, is_argument: bool = False) -> None:
        """Note an assignment. Only an argument keeps a plain value, since an inner loop may assign another."""
        if slot.fetch is not None and slot.label not in self._exempt.names:
            if self.is_new(slot):
                self.new.add(slot.label)
            if value is not None and not value.label and _is_same(value.value, slot.fetch(self.frames)):
                self.accesses.restore(slot.key)
            else:
                self.accesses.write(_place_of(slot), self.line)
        self.accesses.assign(slot.key)
        self._aliases[slot.key] = value if is_argument or (value and type(value.value) not in PLAIN) else None

    def content(self, owner: Known) -> Place:
        """Return the place of what an object holds."""
        value, kind = owner.value, owner.kind
        key = id(value), CONTENT
        if kind in (Kind.SCRIPT, Kind.LIBRARY, Kind.FIXED):
            return Place(key, owner.label, lambda _: None)
        if isinstance(value, dict) and (fresh := self.accesses.assigned_in(id(value))):
            return Place(key, owner.label, lambda _: len(value) - sum(each in value for each in fresh))
        return Place(key, owner.label, lambda _: content_mark(value, kind))

    def change(self, owner: Known) -> None:
        """Note a change of what an object holds."""
        self.accesses.write(self.content(owner), self.line)

    def overwrite(self, owner: Known, *, empties: bool) -> None:
        """Note that an object loses its content, as by `copy_`. `empties` means that it is as new, as by `clear`."""
        place = self.content(owner)
        if empties and not (owner.kind is Kind.CONTAINER and len(owner.value)):
            self.accesses.restore(place.key)
        else:
            self.accesses.write(place, self.line)
        self.accesses.assign(place.key)

    def glance(self, owner: Known, *, at_one: bool = False) -> bool:
        """Note a read of an object's content, without the objects in it. Return false if the pass has replaced it.

        `at_one` means that only one item is read, so that others may come.
        """
        place = self.content(owner)
        if not at_one and owner.kind not in (Kind.SCRIPT, Kind.LIBRARY):
            self.measured.add(place.key)
        self.accesses.read(place, self.line)
        return not self.accesses.is_assigned(place.key)

    def read_all(self, owner: Known | None, depth: int = _DEPTH) -> None:
        """Note a read of an object and of all that it holds."""
        if owner is None or owner.kind is Kind.FIXED or owner.is_state or isinstance(owner.value, type | ModuleType):
            return
        if not self.glance(owner) or not depth or len(self.accesses.reads) > _MOST_PLACES:
            return
        value, slots = owner.value, []
        if owner.kind is Kind.CONTAINER:
            slots = [self.item(owner, key) for key in keys_of(value)]
        elif owner.kind in (Kind.SCRIPT, Kind.LIBRARY):
            for name, each in attributes_of(value).items():
                if owner.kind is Kind.LIBRARY and isinstance(each, Tensor) and _counts(owner, name, each):
                    self.read_all(self.known(f"{owner.label}.{name}", each))  # it may move that to another device
                elif _counts(owner, name, each):
                    slots.append(self.attribute(owner, name))
        for slot in slots:
            self.read_all(self.load(slot), depth - 1)
        if isinstance(value, nn.Module):
            for each in (*value.parameters(recurse=False), *value.buffers(recurse=False)):
                self.read_all(self.known(owner.label, each))
            for name, child in value.named_children():
                self.read_all(self.known(f"{owner.label}.{name}", child), depth)


def _counts(owner: Known, name: str, value: object) -> bool:
    """Return whether an attribute may be state. torch's, and a library's private ones and tables, are caches."""
    if owner.kind is Kind.SCRIPT and not isinstance(owner.value, nn.Module):
        return not name.startswith("__")
    if name[0] == "_" or name == "training" or type(owner.value).__module__.startswith("torch."):
        return is_generator(value)
    return owner.kind is Kind.SCRIPT or not isinstance(value, dict)


def _is_same(constant: object, value: object) -> bool:
    return type(constant) in PLAIN and type(value) in PLAIN and constant == value


def _place_of(slot: Slot) -> Place:
    assert slot.fetch is not None
    return Place(slot.key, slot.label, partial(_mark, slot.fetch))


def _mark(fetch: Callable[[Frames], Any], frames: Frames) -> object:
    return identity_mark(fetch(frames))
