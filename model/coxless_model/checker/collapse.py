"""Collapse compression of the shared part, and the read set of each step.

The shared part of a state is split into components. The values of each component are numbered, and a shared part is
stored as one integer, its `code`, which holds the number of each component.

A step mostly depends on a few components: on the store and one or two budgets, for example. The read set is observed,
not declared: the specification receives a tracked copy of the shared part, which notes the components that are read.
The result of a step is valid in every state where these components and the local part of the rank are the same. Passing
a component on does not count as reading it. Any access other than to a field by its name counts as reading everything.

A system may have a `layout`, which names the components of its shared part. Without a layout the whole shared part is
one component. Fields that are in no component never change. One field may be a mapping, with one component for each key
(mapping.py).
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from coxless_model.checker.mapping import KeyComponent, KeyComponents, TooMany, tracked_methods
from coxless_model.checker.step_cache import ReadMasks


class Component(NamedTuple):
    """A field of the shared part, or a field of a field (`store.instance`)."""

    path: str
    bits: int
    """Bits for the number of a value. A shared part that is one component has no limit."""


class KeyedField(NamedTuple):
    """The field with the entries of the mapping. It comes last in a layout."""

    path: str
    room: Callable[[Any], int]
    """How many bits the values of a key need."""


Layout = tuple[Component | KeyedField, ...]
WHOLE: Layout = (Component("", 0),)


class Collapse:
    """Translates between shared parts and their codes.

    In a code the first component has the highest bits, below the keys of the mapping.
    """

    def __init__(self, layout: Layout, shared: Any) -> None:
        mapped = next((each for each in layout if isinstance(each, KeyedField)), None)
        components = self.layout = tuple(each for each in layout if isinstance(each, Component))
        self.split = layout != WHOLE
        self.values: tuple[list[Any], ...] = tuple([] for _ in components)
        self._numbers: tuple[dict[Any, int], ...] = tuple({} for _ in components)
        places, place = [], 0
        for component in reversed(components):
            places.append(place)
            place += component.bits
        self.places = tuple(places[::-1])
        self._widths = tuple((1 << component.bits) - 1 if self.split else -1 for component in components)
        self.keys = None if mapped is None else KeyComponents(mapped.room, place)
        self._below_keys = -1 if self.keys is None else ~self.keys.mask
        self.masks = tuple(width << at for width, at in zip(self._widths, self.places, strict=True))
        self._plan = tuple(zip(self.values, self.places, self._widths, strict=True))
        if self.split:
            self._shape = _shape(components, shared, mapped, self.keys)

    def code(self, shared: Any) -> int:
        components = self.components(shared)
        entries = components.pop() if self.keys is not None else ()
        total = sum(
            self.number(which, value) << place
            for which, (value, place) in enumerate(zip(components, self.places, strict=True))
        )
        return total if self.keys is None else total + self.keys.code(entries)

    def components(self, shared: Any) -> list[Any]:
        """The components in the order of the layout. The entries of the mapping come last."""
        if not self.split:
            return [shared]
        return self._shape.components(shared, len(self.layout) + (self.keys is not None))

    def number(self, which: int, value: Any) -> int:
        numbers = self._numbers[which]
        number = numbers.setdefault(value, len(numbers))
        if number == len(self.values[which]):
            if number > self._widths[which] >= 0:
                raise TooMany(f"more than {number} different values of {self.layout[which].path}")
            self.values[which].append(value)
        return number

    def known(self, which: int, value: Any) -> int | None:
        """The number of a value, if it has one."""
        return self._numbers[which].get(value)

    def number_in(self, which: int, code: int) -> int:
        return code >> self.places[which] & self._widths[which]

    def values_in(self, code: int) -> list[Any]:
        components = code & self._below_keys
        return [values[components >> at & width] for values, at, width in self._plan]

    def whole(self, code: int) -> Any:
        values = self.values_in(code)
        if self.keys is not None:
            values.append(self.keys.entries(code))
        return self._shape.whole(values) if self.split else values[0]

    def tracked(self, code: int) -> tuple[Any, ReadSet]:
        """The shared part as a tracked copy, and its read set, which is filled when the copy is used."""
        values = self.values_in(code)
        reads = ReadSet()
        if self.keys is not None:
            values.append(code & self.keys.mask)
        if self.split:
            return self._shape.tracked(values, reads), reads
        reads.add(0)
        return values[0], reads

    def difference(self, before: Any, after: Any, reads: ReadSet) -> int:
        """What a step from `before` (a tracked copy) to the shared part `after` adds to the code.

        A component that the step replaces counts as read, even if the value is the same, because the difference depends
        on the old value.
        """
        if after is before:
            return 0
        if not self.split:
            return self.number(0, after) - self.number(0, before)
        return self._difference(self._shape, before, after, reads)

    def _difference(self, shape: Shape, before: Any, after: Any, reads: ReadSet) -> int:
        replaced = type(after) is not shape.tracked_kind
        if replaced:  # A new tuple: the difference depends on every component of the old one.
            reads.add_all(shape)
        total = 0
        for field, was, value in zip(shape.fields, tuple.__iter__(before), tuple.__iter__(after), strict=True):
            if type(field) is KeyComponents:
                total += (field.code(value) if replaced else after.held) - before.held
            elif value is was:
                continue
            elif type(field) is int:
                total += (self.number(field, value) - self.number(field, was)) << self.places[field]
            elif type(field) is Shape:
                total += self._difference(field, was, value, reads)
            elif value != field.value:
                raise ValueError(f"{shape.kind.__name__}: {value!r} stands where the layout says that nothing changes")
        return total

    def read_masks(self, reads: ReadSet) -> ReadMasks:
        """The bits of each component that was read, in the order of reading, without repetitions."""
        read_masks, before = [], 0
        for what in reads.components:
            mask = (self.masks[what] if type(what) is int else what.mask) & ~before  # type: ignore[union-attr]
            if mask:
                read_masks.append(mask)
                before |= mask
        return tuple(read_masks)


class ReadSet:
    """What a step has read, in order: numbers of components, keys of the mapping, or all keys."""

    __slots__ = ("_read",)

    def __init__(self) -> None:
        self._read: dict[int | KeyComponent | KeyComponents, None] = {}

    @property
    def components(self) -> tuple[int | KeyComponent | KeyComponents, ...]:
        return tuple(self._read)

    def add(self, what: int | KeyComponent | KeyComponents) -> None:
        self._read[what] = None

    def forget(self) -> None:
        self._read.clear()

    def add_all(self, shape: Shape) -> None:
        """Add every component of the shape."""
        for field in shape.fields:
            if type(field) in (int, KeyComponents):
                self.add(field)
            elif type(field) is Shape:
                self.add_all(field)


class Shape:
    """How a named tuple is built from components."""

    def __init__(self, kind: type[Any], tracked_kind: type[Any], fields: tuple[Any, ...]) -> None:
        self.kind = kind
        self.tracked_kind = tracked_kind
        self.fields = fields
        """For each field: the number of its component, a nested shape, the keys of the mapping, or a fixed value."""
        self._fixed = [field.value if type(field) is Fixed else None for field in fields]
        self._pieces = [(at, field) for at, field in enumerate(fields) if type(field) is int]
        self._nested = [(at, field) for at, field in enumerate(fields) if type(field) is Shape]
        self._keyed = next((at for at, field in enumerate(fields) if type(field) is KeyComponents), None)

    def components(self, thing: Any, count: int) -> list[Any]:
        """The components in the order of their numbers."""
        found: list[Any] = [None] * count
        self._take_apart(thing, found)
        return found

    def _take_apart(self, thing: Any, found: list[Any]) -> None:
        for field, value in zip(self.fields, tuple.__iter__(thing), strict=True):
            if type(field) is int:
                found[field] = value
            elif type(field) is KeyComponents:
                found[-1] = value
            elif type(field) is Shape:
                field._take_apart(value, found)
            elif value is not field.value and value != field.value:
                raise ValueError(f"{self.kind.__name__}: {value!r} stands where the layout says that nothing changes")

    def whole(self, values: list[Any]) -> Any:
        parts = self._fixed.copy()
        for at, which in self._pieces:
            parts[at] = values[which]
        for at, shape in self._nested:
            parts[at] = shape.whole(values)
        if self._keyed is not None:
            parts[self._keyed] = values[-1]
        return tuple.__new__(self.kind, parts)

    def tracked(self, values: list[Any], reads: ReadSet) -> Any:
        parts = self._fixed.copy()
        for at, which in self._pieces:
            parts[at] = values[which]
        for at, shape in self._nested:
            parts[at] = shape.tracked(values, reads)
        if self._keyed is not None:
            parts[self._keyed] = values[-1]
        thing = tuple.__new__(self.tracked_kind, parts)
        thing.reads = reads
        if self._keyed is not None:
            thing.held = values[-1]
        return thing


class Fixed(NamedTuple):
    """A field that never changes."""

    value: Any


def _shape(
    layout: tuple[Component, ...], shared: Any, mapped: KeyedField | None, keys: KeyComponents | None, prefix: str = ""
) -> Shape:
    places = {component.path: which for which, component in enumerate(layout)}
    paths = [*places, *([mapped.path] if mapped is not None else [])]
    fields: list[Any] = []
    for name, value in zip(shared._fields, shared, strict=True):
        path = prefix + name
        if path in places:
            fields.append(places[path])
        elif mapped is not None and path == mapped.path:
            fields.append(keys)
        elif any(other.startswith(f"{path}.") for other in paths):
            fields.append(_shape(layout, value, mapped, keys, f"{path}."))
        else:
            fields.append(Fixed(value))
    return Shape(type(shared), _noting_kind(type(shared), tuple(fields)), tuple(fields))


def _noting_kind(kind: type[Any], fields: tuple[Any, ...]) -> type[Any]:
    """The same kind of named tuple, which also notes which of its fields are read."""
    tracked = {name: field for name, field in zip(kind._fields, fields, strict=True) if type(field) is int}
    shape = Shape(kind, kind, fields)
    places = {name: place for place, name in enumerate(kind._fields)}
    keyed = next((place for place, field in enumerate(fields) if type(field) is KeyComponents), None)

    def reader(place: int, field: int) -> property:
        def read(self: Any) -> Any:
            self.reads.add(field)
            return tuple.__getitem__(self, place)

        return property(read)

    def replaced(self: Any, **changes: Any) -> Any:
        for name in changes:
            if (which := tracked.get(name)) is not None:
                self.reads.add(which)
        parts = [*tuple.__iter__(self)]
        for name, value in changes.items():
            parts[places[name]] = value
        thing = tuple.__new__(type(self), parts)
        thing.reads = self.reads
        if keyed is not None:
            thing.held = self.held
        return thing

    def seeing_all(name: str) -> Any:
        def method(self: Any, *arguments: Any) -> Any:
            self.reads.add_all(shape)
            return getattr(tuple, name)(self, *arguments)

        return method

    methods = {
        name: seeing_all(name) for name in ("__iter__", "__getitem__", "__eq__", "__ne__", "__hash__", "__contains__")
    }
    readers = {name: reader(places[name], field) for name, field in tracked.items()}
    mapping = {} if keyed is None else tracked_methods(fields[keyed], keyed)
    return type(f"Noting{kind.__name__}", (kind,), {**methods, **readers, "_replace": replaced, **mapping})
