"""The three-way comparison that decides what becomes of an edit before a resume, and its table. It does no I/O.

Its inputs are what the set-up built then, what the training made of that, and what the set-up builds now.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

_LISTED, _ROWS, _WIDTH = 6, 16, 40
"""The most changes in a sentence, applied ones in a table, and characters of a value."""


class Text(str):
    """Describes a value in a message, without quotes."""

    __slots__ = ()
    __repr__ = str.__str__


UNKNOWN = Text("?")


class Change(NamedTuple):
    """Something to which the set-up gives another value than before."""

    name: str
    was: object
    now: object
    applies: bool
    saved: object = UNKNOWN


def compare[Key](
    then: Mapping[Key, Any],
    saved: Mapping[Key, Any],
    now: Mapping[Key, Any],
    name: Callable[[Key], str] = "`{}`".format,
    *,
    applies: bool = True,
) -> dict[Key, Change]:
    """Return the edits by key. One applies if the training has left its value alone, and `applies` allows it."""
    return {
        key: Change(name(key), then[key], value, applies and same(saved[key], then[key]), saved[key])
        for key, value in now.items()
        if key in then and key in saved and not same(then[key], value)
    }


def applied[Key](changes: Mapping[Key, Change]) -> dict[Key, Any]:
    """Return the new values that replace saved ones."""
    return {key: each.now for key, each in changes.items() if each.applies}


def noteworthy(changes: Iterable[Change]) -> list[Change]:
    """Leave out the conflicts in which the training and the script have come to the same value."""
    return [each for each in changes if each.applies or not same(each.saved, each.now)]


def merged_list(then: Any, saved: Any, now: Any) -> Any:
    """Return the saved list with the edited items; None if the training has changed one of them, or for no lists."""
    if not (type(then) is type(saved) is type(now) and type(now) in (list, tuple)):
        return None
    edited = {number: each for number, each in enumerate(now[: len(then)]) if not same(each, then[number])}
    if not len(then) == len(now) <= len(saved) or not all(same(saved[each], then[each]) for each in edited):
        return None
    return type(now)(edited.get(number, each) for number, each in enumerate(saved))


def same(one: object, other: object) -> bool:
    """Return whether two plain values are equal. NaN equals itself."""
    return one == other or repr(one) == repr(other)


def listed(changes: Sequence[Change]) -> str:
    """Return the changes as a part of a sentence."""
    told = ", ".join(f"{each.name} (was {each.was!r}, is {each.now!r})" for each in changes[:_LISTED])
    return told + f" and {len(changes) - _LISTED} more" * (len(changes) > _LISTED)


def table(changes: Iterable[Change]) -> list[str]:
    """Return the lines of a table, with the conflicts first. The same change in many layers takes one row."""
    alike = defaultdict(list)
    for each in sorted(changes, key=lambda each: (each.applies, ".param_groups[" not in each.name)):
        values = tuple(map(_shown, (each.was, each.saved, each.now)))
        alike[each.name.rpartition(".")[2], values, each.applies].append(each.name)
    rows, omitted = [("what", "built then", "saved", "built now", "result")], 0
    for (_, values, applies), names in alike.items():
        if len(rows) > _ROWS * (1 if applies else 2):
            omitted += len(names)
            continue
        for name in names if len(names) < 3 else [f"{names[0]} and {len(names) - 1} more"]:
            rows.append((name, values[0], values[1], values[2], "applies" if applies else "NOT APPLIED"))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
    return lines + [f"and {omitted} more"] * bool(omitted)


def _shown(value: object) -> str:
    text = f"{value:.8g}" if type(value) is float else repr(value)
    return text if len(text) <= _WIDTH else f"{text[: _WIDTH - 3]}..."
