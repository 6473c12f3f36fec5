"""Python values in words."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from coxless_model.narration.words import several

_REWRITES = (
    (r"Savepoint\(number=(\d+), slot=(\d+), tick=(\d+)\)", r"savepoint \1 (boundary \3, slot \2)"),
    (r"Copy\(number=(\d+), tick=(\d+)\)", r"savepoint \1 (boundary \2)"),
    (r"\btick (\d+) of start 0", r"savepoint \1"),
    (r"\btick(s?) (\d+)", r"savepoint\1 \2"),
    (r"\b(?:the )?(machine|part|rank)s [(\[](\d+),?[)\]]", r"\1 \2"),
    (r"\b(machine \d+) have\b", r"\1 has"),
    (r"\b(machine \d+) wait\b", r"\1 waits"),
    (r"\bthe machines (\(\)|\[\])", "no machine"),
    (r"(?<!\w)[(\[](\d+(?:, \d+)*), (\d+)[)\]]", r"\1 and \2"),
    (r"\bNone\b", "nothing"),
    (r"nothing is promised to happen any more", "all wait for ever"),
    (r"and \w+ (has not|does not) come about", "and the run never gets to its end"),
)


def plain(sentence: str) -> str:
    """The sentence with `machines 0 and 1` for `machines (0, 1)`, and with savepoints named as in a picture.

    Trace files store these sentences as part of a state, so the models cannot change their own wording.
    """
    for pattern, replacement in _REWRITES:
        sentence = re.sub(pattern, replacement, sentence)
    return sentence


def in_words(value: Any) -> str:
    """Any value, with the names of its fields."""
    match value:
        case type():
            return value.__name__
        case tuple() if hasattr(value, "_asdict"):
            return f"{type(value).__name__.lower()} ({in_words(value._asdict())})"
        case Mapping():
            return "; ".join(f"{in_words(key)}: {in_words(part)}" for key, part in value.items()) or "empty"
        case set() | frozenset():
            return in_words(sorted(map(in_words, value)))
        case tuple() | list():
            parts = (f"({in_words(each)})" if type(each) in (tuple, list) else in_words(each) for each in value)
            return " and ".join(parts) or "empty"
    return "nothing" if value is None else str(value) or "empty"


def contrast(what: str, library: object, model: object) -> str:
    """How a value of the library differs from the model's. Of a record, only the fields that differ are named."""
    return "; ".join(_contrasts(what, library, model))


def _contrasts(what: str, library: Any, model: Any, path: tuple[str, ...] = ()) -> Iterator[str]:
    if type(library) is type(model) and hasattr(model, "_fields"):
        for field, real, expected in zip(model._fields, library, model, strict=True):
            if real != expected:
                yield from _contrasts(what, real, expected, (*path, field))
    else:
        what = f"`{'.'.join(path)}` of {what}" if path else what
        yield f"{what} is {in_words(library)} in the library, and {in_words(model)} in the model"


def numbered(noun: str, numbers: Iterable[int]) -> str:
    """`machine 0`, `machines 0 and 2`, `no machine`."""
    names = tuple(map(str, sorted(numbers)))
    return f"{noun}{'s' if len(names) > 1 else ''} {several(names)}" if names else f"no {noun}"


def singular(plural: str) -> str:
    """`crash` for `crashes`, `lost_reply` for `lost_replies`."""
    return re.sub(r"ies$", "y", plural) if plural.endswith("ies") else re.sub(r"(?<=s[sh])es$|s$", "", plural)
