"""Changes in place as trees: of an object or a dictionary only the fields that changed, of all else the whole."""

from types import FunctionType, ModuleType
from typing import Any

from coxless._internal.introspection.bytecode import assignments, stored_in
from coxless.savepoints._internal.introspection.kinds import (
    ATOMS,
    NUMERIC,
    WEAK,
    Global,
    Globals,
    Kind,
    NotCarriedError,
    fields,
    fill,
    kind_of,
    remove_field,
    set_field,
)
from coxless.savepoints.inferred_state.variables.bulk.memory import same
from coxless.savepoints.inferred_state.variables.decoding import Decoder
from coxless.savepoints.inferred_state.variables.encoding import Encoder
from coxless.savepoints.inferred_state.variables.uncarried import Uncarried
from coxless.savepoints.inferred_state.variables.watched import Watched, overwrite

_MOST_FIELDS = 256
"""A larger dictionary is a table, not settings, and is restored as a whole."""


def change_of(watched: Watched, encoder: Encoder, uncarried: Uncarried) -> list[Any]:
    """How an object differs from what it was. Raises NotCarriedError, or notes single fields in `uncarried`."""
    value = watched.value
    if watched.kind in NUMERIC:
        return ["numbers", encoder.numeric(value)]
    if watched.kind is Kind.COLLECTION or _is_table(watched):
        return ["contents", encoder.items(value)]
    encoder.check_keys(value)
    keys = watched.keys
    keys.update(watched.changed_keys())
    now, entries, held_back = dict(fields(value)), {}, set[str]()
    for key, item in now.items():
        if key not in keys or kind_of(type(watched.fields_before.get(key))) is Kind.REPORTER:
            continue
        if type(value) is Globals and isinstance(item, ModuleType):  # An import binds a submodule there.
            continue
        if kind_of(type(item)) is Kind.REPORTER:  # A flag that says that it is there has to stay False.
            held_back.update(each for each in _assigned_with(value, key) if watched.fields_before.get(each) is False)
            continue
        if item is True and watched.kind in (Kind.MODULE, Kind.OBJECT) and _says_that_hooks_are_there(value, key):
            continue
        try:
            entries[key] = encoder.value(key), encoder.value(item)
        except NotCarriedError as error:
            uncarried.add(_path_of(watched, key), error, item)
            for each in () if uncarried.resumes(item) else sorted(_assigned_with(value, key) & keys):
                held_back.add(each)
                if each != key:
                    uncarried.add(_path_of(watched, each), f"assigned together with `{key}`")
    pairs = [tree for key, pair in entries.items() if key not in held_back for tree in pair]
    return ["fields", pairs, [encoder.value(key) for key in keys if key not in now]]


def _assigned_with(owner: object, key: Any) -> set[str]:
    """The attributes that a method assigns beside this one. `loaded = True` without its cache would break the owner."""
    stored = [each for cls in type(owner).__mro__ for each in assignments(cls, skipped="__init__")]
    return {name for names in stored if key in names for name in names}


def _says_that_hooks_are_there(owner: object, flag: str) -> bool:
    """Hooks are not carried, so their owner has to register them again, as transformers does for hidden states."""
    codes = [each.__code__ for cls in type(owner).__mro__ for each in vars(cls).values() if type(each) is FunctionType]
    named = [code.co_names for code in codes if code.co_name != "__init__" and flag in stored_in(code, attributes=True)]
    registers = any(name.startswith("register_") and name.endswith("hook") for names in named for name in names)
    return registers or flag.endswith("hooks_installed")


def declared(change: list[Any], watched: Watched) -> list[str]:
    """Returns the changed fields that the object had before the loop, or that its class defines or assigns."""
    keys = change[1][::2] if change[0] == "fields" else ()
    return [key for key in keys if type(key) is str and _has_field(watched, key)]


def undeclared(change: list[Any], watched: Watched, declared_then: list[str]) -> dict[str, Any]:
    """Returns the trees of the fields that were `declared` at the savepoint and are not now, by path."""
    gone = [key for key in declared_then if not _has_field(watched, key)]
    entries = zip(change[1][::2], change[1][1::2], strict=True) if gone else ()
    return {_path_of(watched, key): tree for key, tree in entries if key in gone}


def _has_field(watched: Watched, key: str) -> bool:
    if key in watched.fields_before or type(watched.value) is Global:
        return True
    has_class = watched.kind in (Kind.OBJECT, Kind.MODULE)
    return has_class and (hasattr(type(watched.value), key) or bool(_assigned_with(watched.value, key)))


def undo(change: list[Any], kept: list[Any] | None, watched: Watched) -> None:
    """Takes back a change, except for what `kept`, another change of the same object, is going to set."""
    if change[0] != "fields":
        if kept is None or kept[0] == "fields":
            watched.rewind()
    elif kept is None or kept[0] == "fields":
        stay = [*kept[1][::2], *kept[2]] if kept else []
        for key in (*change[1][::2], *change[2]):
            if type(key) in ATOMS and key not in stay:
                watched.rewind_field(key)


def apply(change: list[Any], watched: Watched, decoder: Decoder, uncarried: Uncarried) -> None:
    """Makes the same change to the counterpart of the object."""
    value = watched.value
    numeric = watched.kind in NUMERIC
    match change:
        case ["numbers", tree] if numeric:
            source = decoder.numeric(tree)
            if type(source) is not type(value) or (watched.kind is Kind.ARRAY and source.shape != value.shape):
                raise NotCarriedError("of another type or shape this time")
            overwrite(value, source)
        case ["contents", runs] if watched.kind in (Kind.COLLECTION, Kind.MAPPING):
            watched.whole = True
            fill(value, decoder.items(runs, value))
        case ["fields", entries, gone] if not numeric and watched.kind is not Kind.COLLECTION:
            for key in map(decoder.value, gone):
                watched.keys.add(key)
                if key in fields(value):
                    remove_field(value, key)
            for key, tree in zip(map(decoder.value, entries[::2]), entries[1::2], strict=True):
                watched.keys.add(key)
                try:
                    set_field(value, key, decoder.value(tree, fields(value).get(key)))
                except NotCarriedError as error:
                    uncarried.add_unrestored(_path_of(watched, key), error)
        case _:
            raise NotCarriedError("of another type this time")


def _is_table(watched: Watched) -> bool:
    """Whether it is a dictionary that is large, or that has lost keys or their order. `keys` would keep weak ones."""
    watched.whole |= isinstance(watched.value, WEAK)
    if watched.kind is Kind.MAPPING and not watched.whole:
        before = watched.before[::2]
        watched.whole = len(watched.value) > _MOST_FIELDS or not same(list(watched.value)[: len(before)], before)
    return watched.whole


def _path_of(watched: Watched, key: Any) -> str:
    if type(watched.value) in (Global, Globals):
        return str(key)
    return f"{watched.path}[{key!r}]" if watched.kind is Kind.MAPPING else f"{watched.path}.{key}"
