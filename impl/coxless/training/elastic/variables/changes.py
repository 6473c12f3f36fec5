"""Changes in place as trees: of an object or a dictionary only the fields that changed, of all else the whole."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coxless.training.elastic.variables.decoding import Decoder
from coxless.training.elastic.variables.encoding import Encoder
from coxless.training.elastic.variables.kinds import (
    ATOMS,
    NUMERIC,
    Global,
    Kind,
    NotCarriedError,
    fields,
    fill,
    kind_of,
    remove_field,
    set_field,
)
from coxless.training.elastic.variables.snapshot import same
from coxless.training.elastic.variables.watched import Watched, overwrite

_MOST_FIELDS = 256
"""A larger dictionary is a table, not settings, and is restored as a whole."""

Refuse = Callable[[str, NotCarriedError, Any], None]
"""Takes the path of something that is not carried, the reason, and the value if there is one."""


def change_of(watched: Watched, encoder: Encoder, refuse: Refuse) -> list[Any]:
    """How an object differs from what it was. Raises NotCarriedError, or calls `refuse` for a single field."""
    value = watched.value
    if watched.kind in NUMERIC:
        return ["numbers", encoder.numeric(value, fresh=True)]
    if watched.kind is Kind.COLLECTION or _is_table(watched):
        return ["contents", encoder.items(value)]
    keys = watched.keys
    keys.update(watched.changed_keys())
    now = fields(value)
    entries = []
    for key, item in [entry for entry in now.items() if entry[0] in keys]:
        if type(key) in ATOMS and type(item) in ATOMS:
            entries += [key, item]
        elif kind_of(type(item)) is not Kind.REPORTER:
            try:
                entries += [encoder.value(key), encoder.value(item)]
            except NotCarriedError as error:
                refuse(_path_of(watched, key), error, item)
    return ["fields", entries, [encoder.value(key) for key in keys if key not in now]]


def apply(change: list[Any], watched: Watched, decoder: Decoder, refuse: Refuse) -> None:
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
                    refuse(_path_of(watched, key), error, None)
        case _:
            raise NotCarriedError("of another type this time")


def _is_table(watched: Watched) -> bool:
    """Whether it is a dictionary that is large, or that has lost keys or their order."""
    if watched.kind is Kind.MAPPING and not watched.whole:
        before = watched.before[::2]
        watched.whole = len(watched.value) > _MOST_FIELDS or not same(list(watched.value)[: len(before)], before)
    return watched.whole


def _path_of(watched: Watched, key: Any) -> str:
    if type(watched.value) is Global:
        return str(key)
    return f"{watched.path}[{key!r}]" if watched.kind is Kind.MAPPING else f"{watched.path}.{key}"
