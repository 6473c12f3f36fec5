"""Typed messages and records as JSON. Decoding checks each value against its annotation."""

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from enum import Enum
from types import UnionType
from typing import Any, dataclass_transform, get_args, get_origin

Json = dict[str, Any]


@dataclass_transform(frozen_default=True)
def message[T](kind: type[T]) -> type[T]:
    """Make a class a frozen dataclass. Unlike tuples, messages of different kinds are never equal."""
    return dataclass(frozen=True)(kind)


def encode(value: object) -> Json:
    """The fields of a message, with its kind."""
    return {"kind": type(value).__name__.lower(), **vars(value)}


class Decoder:
    """Undoes `encode`, for some kinds of messages."""

    def __init__(self, *kinds: Any) -> None:
        self._kinds = {each.__name__.lower(): each for each in kinds if isinstance(each, type) and is_dataclass(each)}

    def __call__(self, fields: Json) -> Any:
        """Return the message. Further fields are ignored. Raises ValueError."""
        try:
            kind = self._kinds[fields["kind"]]
            return kind(*(typed(field.type, fields[name]) for name, field in kind.__dataclass_fields__.items()))
        except (KeyError, TypeError) as error:
            raise ValueError(f"a message is unknown or incomplete: {error}") from None


def typed(kind: Any, value: object, plausible: Callable[[float], bool] | None = None) -> Any:
    """Convert parsed JSON to a type. The contents of a dictionary are not checked. Raises ValueError.

    Of a dataclass, unknown fields are left out and missing ones are None. plausible: has to hold for each number.
    """
    if plausible is not None and isinstance(value, int | float) and not plausible(value):
        raise ValueError("a number is out of range")
    if type(value) is kind or (isinstance(value, dict) and get_origin(kind) is dict):
        return value
    if isinstance(kind, UnionType):  # with None
        return None if value is None else typed(get_args(kind)[0], value, plausible)
    if isinstance(value, list) and hasattr(kind, "_fields"):
        kinds = tuple(kind.__annotations__.values())
        is_older = hasattr(kind, "older_length") and len(value) == kind.older_length()  # the rest has defaults
        return kind(*_items(kinds[: len(value)] if is_older else kinds, value, plausible))
    if isinstance(value, list) and get_origin(kind) is tuple:
        kinds = get_args(kind)
        return tuple(_items(kinds[:1] * len(value) if kinds[-1] is ... else kinds, value, plausible))
    if isinstance(value, dict) and isinstance(kind, type) and is_dataclass(kind):
        return kind(*(typed(each.type, value.get(name), plausible) for name, each in kind.__dataclass_fields__.items()))
    if (type(value), kind) == (int, float) or (type(value) is str and isinstance(kind, type(Enum))):
        return kind(value)
    raise ValueError(f"not a value of {kind}")


def parsed[T](kind: type[T], text: str | bytes | None) -> T | None:
    """Convert JSON text to a type, or return None if it is anything else."""
    with suppress(ValueError, RecursionError):
        record: T = typed(kind, json.loads(text or ""))
        return record
    return None


def _items(kinds: Iterable[Any], values: list[object], plausible: Callable[[float], bool] | None) -> list[Any]:
    pairs = zip(kinds, values, strict=True)
    return [each if type(each) is kind and plausible is None else typed(kind, each, plausible) for kind, each in pairs]
