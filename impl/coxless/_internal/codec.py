"""Typed messages and records as JSON. msgspec checks each decoded value against its annotation.

The text is left to `json`: msgspec writes other bytes, and reads neither `Infinity` nor the escape of a lone surrogate.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, is_dataclass
from typing import Any, dataclass_transform

import msgspec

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
            return typed(kind, {name: fields[name] for name in kind.__dataclass_fields__})
        except (KeyError, TypeError) as error:
            raise ValueError(f"a message is unknown or incomplete: {error}") from None


def typed(kind: Any, value: Any, plausible: Callable[[float], bool] | None = None) -> Any:
    """Convert parsed JSON to a type. Raises ValueError.

    If that is a dataclass, unknown fields are left out and missing ones are None. plausible: must hold for each number.
    """
    if is_dataclass(kind) and isinstance(value, dict):
        value = dict.fromkeys(kind.__dataclass_fields__) | value
    _check(record := msgspec.convert(value, kind), value, plausible)
    return record


def parsed[T](kind: type[T], text: str | bytes | None) -> T | None:
    """Convert JSON text to a type, or return None if it is anything else."""
    with suppress(ValueError, RecursionError):
        record: T = typed(kind, json.loads(text or ""))
        return record
    return None


def _check(record: Any, value: Any, plausible: Callable[[float], bool] | None) -> None:
    """Refuse implausible numbers, and an array that msgspec has filled up with the defaults of a named tuple."""
    if isinstance(record, tuple):
        if len(value) != len(record) and len(value) != getattr(record, "older_length", record.__len__)():
            raise ValueError(f"a {type(record).__name__} is incomplete")
        for each, given in zip(record, value, strict=False):
            _check(each, given, plausible)
    elif is_dataclass(record):
        for name in record.__dataclass_fields__.keys() & value.keys():
            _check(getattr(record, name), value[name], plausible)
    elif plausible is not None and isinstance(record, int | float) and not plausible(record):
        raise ValueError("a number is out of range")
