"""Converts the arguments of a store call as torch's bindings do, and raises TypeError where they do."""

import operator
from collections.abc import Callable
from datetime import timedelta
from types import GeneratorType
from typing import Any

_VIEWS = type(vars().keys()), type(vars().values()), type(vars().items())
_ITERABLES = (GeneratorType, set, frozenset, map, zip, *_VIEWS)
"""What pybind11 takes for a list, besides sequences. A `filter` or an `iter` is not among them."""
_MILLISECOND = timedelta(milliseconds=1)


def as_bytes(value: object) -> bytes:
    if isinstance(value, bytes | bytearray):
        return bytes(value)
    try:
        return str.encode(value)  # type: ignore[arg-type]
    except TypeError, UnicodeError:
        raise TypeError(f"the store takes str or bytes, not {value!r:.60}") from None


def as_key(value: object) -> str:
    """Return a key as text. Bytes that are no UTF-8 become surrogates."""
    return as_bytes(value).decode(errors="surrogateescape")


def as_list(values: Any, convert: Callable[[object], Any]) -> list[Any]:
    is_sequence = hasattr(type(values), "__getitem__") and not isinstance(values, str | bytes | dict)
    if not is_sequence and not isinstance(values, _ITERABLES):
        raise TypeError(f"the store takes a list here, not {values!r:.60}")
    return [convert(each) for each in values]


def as_integer(value: Any) -> int:
    if not isinstance(value, float):
        number = int(value) if hasattr(value, "__int__") else operator.index(value)
        if -(2**63) <= number < 2**63:
            return number
    raise TypeError(f"the store takes an integer of 64 bits, not {value!r:.60}")


def as_timeout(value: object) -> timedelta:
    """Return a timeout in whole milliseconds, rounded towards zero."""
    if isinstance(value, float):
        return int(value * 1000) * _MILLISECOND
    if not isinstance(value, timedelta):
        raise TypeError(f"the store takes a timedelta as a timeout, not {value!r:.60}")
    whole = abs(value) // _MILLISECOND * _MILLISECOND
    return -whole if value < timedelta(0) else whole
