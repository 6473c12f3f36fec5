"""Independent reference readers for the texts in the store and in variables. Each raises ValueError to refuse one.

They split where the library matches patterns, and none calls the code that it checks.
"""

import hashlib
import json
import unicodedata
from collections.abc import Mapping
from decimal import Decimal
from typing import Any

_DIGITS, _HEX = set("0123456789"), set("0123456789abcdef")
_DIRECTIONS = {"LRE", "RLE", "PDF", "LRO", "RLO", "LRI", "RLI", "FSI", "PDI"}
LONGEST = 65536
"""The most characters of a published text or a note."""


def _require(condition: object) -> None:
    if not condition:
        raise ValueError


def _made_of(text: str, letters: set[str], least: int, most: int) -> str:
    _require(set(text) <= letters and least <= len(text) <= most)
    return text


def number(text: str, digits: int = 18) -> int:
    _require(str(int(_made_of(text, _DIGITS, 1, digits))) == text)
    return int(text)


def member(text: str) -> tuple[int, int, str]:
    rank, incarnation = text.split(".")
    count, nonce = incarnation.split("-")
    return number(rank, 6), number(count), _made_of(nonce, _HEX, 1, 16)


def record(text: str) -> tuple[object, ...]:
    version, generation, iteration, epoch, committed, attention, winner = text.split(" ")
    _require(version == "c1" and {committed, attention} <= {"0", "1"} and _made_of(generation, _HEX, 1, 16))
    if iteration == "0":
        _require((epoch, committed, winner) == ("0", "0", "-"))
        return generation, 0, epoch, False, attention == "1", None
    since, digest = epoch.split("-")
    _require(1 <= number(since) <= number(iteration) and _made_of(digest, _HEX, 12, 12))
    return generation, int(iteration), epoch, committed == "1", attention == "1", member(winner)


def signatures(text: str, flags: str = "ofj") -> tuple[tuple[tuple[int, int, str], str], ...]:
    *entries, rest = text.split(",")
    _require(not rest and all(each[-2:] in [f".{flag}" for flag in flags] for each in entries))
    return tuple((member(each[:-2]), each[-1]) for each in entries)


def epoch_name(since: int, listed: str) -> str:
    return f"{since}-{hashlib.sha256(listed.encode()).hexdigest()[:12]}"


def members(epoch: str, text: str) -> tuple[object, ...]:
    entries = signatures(text, "hj")
    ranks = [rank for (rank, _, _), _ in entries]
    _require(
        ranks
        and all(map(int.__lt__, ranks, ranks[1:], strict=False))
        and epoch == epoch_name(int(epoch.split("-")[0]), text)
    )
    return tuple((each, flag == "h") for each, flag in entries)


def heartbeat(text: str) -> object:
    if text in ("dead", "left"):
        return text
    count, iteration, clock = text.split(" ")
    seconds, fraction = clock.split(".")
    return number(count), number(iteration), float(f"{number(seconds)}.{_made_of(fraction, _DIGITS, 3, 3)}")


def note(defaults: Mapping[str, object], text: str | None) -> tuple[object, ...] | None:
    """Parse a JSON status report from the store into a tuple of its field values; None if it is missing or invalid.

    `defaults` gives the fields' names, order and types, and the values of those that `text` lacks.
    """
    try:
        _require(text is not None and len(text) <= LONGEST)
        found: dict[str, Any] = {**defaults, **json.loads(text or "")}
        for name, default in defaults.items():
            _require(type(found[name]) in ((int, float) if type(default) is float else (type(default),)))
        member(found["member"])
    except ValueError, TypeError, RecursionError:
        return None
    return tuple(found[name] for name in defaults)


def size(text: str) -> int:
    """Parse a size such as "10" or "64 MiB" into a number of bytes. Raises ValueError if it is invalid."""
    amount = text.strip().lower().rstrip("kmgtib")
    unit = text.strip().lower().removeprefix(amount)
    units = {"": 0, "b": 0} | {a + b: power for power, a in enumerate("kmgt", 1) for b in ("", "b", "i", "ib")}
    whole, point, fraction = amount.rstrip(" ").partition(".")
    _require(text.isascii() and unit in units)
    _require(_made_of(whole, _DIGITS, 1, 18) and (not point or _made_of(fraction, _DIGITS, 1, 9)))
    count = int(Decimal(amount) * (1 << 10 * units[unit]))
    _require(count)
    return count


def printable(text: str, lines: bool) -> str:
    """Return `text` with control characters backslash-escaped, safe for a terminal. With `lines`, line feeds stay."""

    def is_control(each: str) -> bool:
        return unicodedata.category(each) in ("Cc", "Cs", "Zl", "Zp") or unicodedata.bidirectional(each) in _DIRECTIONS

    kept = "\n" * lines
    return "".join(
        each.encode("unicode_escape").decode() if is_control(each) and each != kept else each for each in text
    )
