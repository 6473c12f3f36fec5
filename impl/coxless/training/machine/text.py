"""The text format of the training state machine's events in a recording: the event's name, then its fields in order.

Sets of ranks are written as ranges, so a line stays short in a large job.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple, get_args, get_type_hints

from coxless.training.machine.state import Event, Kind, Need, Status

VERSION = 1
"""The version of this format. Raise it when `transition` no longer accepts the events of older recordings."""
MOST_RANKS = 4096
"""The largest set of ranks that is parsed, so that a short range in a bad file cannot take much time."""
_NONE = "-"
_ADDED = {"Reduced": "0"}
"""Events whose last field was added later, with the value at which that field is omitted."""
_UNUSED = "Restored"
"""The event that has one more word than fields. It is written as an empty set of ranks, and ignored when read."""


def words_of(event: Event) -> str:
    """Format an event of the training state machine as its name and its fields, such as "Began 0-3,5"."""
    name = type(event).__name__
    words = [form.write(value) for form, value in zip(_FIELDS[name], event, strict=True)]
    if name in _ADDED and words[-1] == _ADDED[name]:
        words.pop()
    return " ".join([name, *words, _NONE] if name == _UNUSED else [name, *words])


def event_of(name: str, *words: str) -> Event:
    """Parse an event of the training state machine from its name and its fields, as `words_of` wrote them.

    Raises ValueError or KeyError if they are malformed.
    """
    if name in _ADDED and len(words) == len(_FIELDS[name]) - 1:
        words = (*words, _ADDED[name])
    elif name == _UNUSED:
        words = words[:-1]
    event: Event = _EVENTS[name](*(form.read(word) for form, word in zip(_FIELDS[name], words, strict=True)))
    return event


@lru_cache(maxsize=16)
def _write_ranks(ranks: frozenset[int]) -> str:
    firsts = sorted(rank for rank in ranks if rank - 1 not in ranks)
    lasts = sorted(rank for rank in ranks if rank + 1 not in ranks)
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in zip(firsts, lasts, strict=True)) or _NONE


@lru_cache(maxsize=16)
def _read_ranks(word: str) -> frozenset[int]:
    ends = [] if word == _NONE else [part.split("-", 1) for part in word.split(",")]
    spans = [range(int(each[0]), int(each[-1]) + 1) for each in ends]
    if not all(spans) or sum(span.stop - span.start for span in spans) > MOST_RANKS:
        raise ValueError("no set of ranks")
    return frozenset().union(*spans)


def _write_number(number: Any) -> str:
    """Format an event's integer field. A loop's `total` comes from the script, so it may be a float or a tensor."""
    return str(number) if type(number) is int else str(float(number)).removesuffix(".0")


def _read_number(word: str) -> float:
    return int(word) if word.removeprefix("-").isdecimal() else float(word)


def _write_rows(rows: tuple[Status, ...]) -> str:
    """Format the ranks' statuses at a rendezvous as "ranks:fields;...". Ranks with equal status share one entry."""
    alike: dict[tuple[int, ...], set[int]] = {}
    for row in rows:
        alike.setdefault(row[1:], set()).add(row.rank)
    return ";".join(
        f"{_write_ranks(frozenset(ranks))}:{','.join(map(_write_number, said))}" for said, ranks in alike.items()
    )


@lru_cache(maxsize=16)
def _read_rows(word: str) -> tuple[Status, ...]:
    rows: list[Status] = []
    for part in word.split(";"):
        ranks, said = part.split(":")
        fields = list(map(int, said.split(",")))
        if len(fields) != len(Status._fields) - 1 or len(rows) > MOST_RANKS or ranks == _NONE:
            raise ValueError("no status")
        rows += [Status(rank, *fields) for rank in _read_ranks(ranks)]
    return tuple(sorted(rows))


class _Form(NamedTuple):
    write: Callable[[Any], str]
    read: Callable[[str], Any]


_FORMS: dict[object, _Form] = {
    bool: _Form(lambda value: "1" if value else "0", {"0": False, "1": True}.__getitem__),
    int: _Form(_write_number, _read_number),
    int | None: _Form(lambda rank: _NONE if rank is None else str(rank), lambda w: None if w == _NONE else int(w)),
    Kind: _Form(lambda kind: kind.name, Kind.__getitem__),
    Need: _Form(lambda need: need.name, Need.__getitem__),
    frozenset[int]: _Form(_write_ranks, _read_ranks),
    tuple[Status, ...]: _Form(_write_rows, _read_rows),
}
_EVENTS = {each.__name__: each for each in get_args(Event)}
_FIELDS = {name: [_FORMS[hint] for hint in get_type_hints(each).values()] for name, each in _EVENTS.items()}
