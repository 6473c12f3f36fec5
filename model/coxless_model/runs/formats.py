"""The versions of the trace format, and how the states of a file are compared with those of today's model.

A trace is its actions: the model computes the states from them. The states in the file must agree, which shows that
nobody changed the file, and that the model still does what it did. They agree in every field that the file's version
has. So a new field in the model needs no new version; a field that is renamed, or changes its meaning, does.

Everything here works on encoded values (itf.py).

Format:
    A trace is a run of the model in Apalache's [ITF](https://apalache-mc.org/docs/adr/015adr-trace.html). The file's
    `#meta` has the configuration, and each state's `#meta` has the action that led to it.

    A trace is refused unless it is a run of the model, and violates the built-in `property` that it names, if any. An
    earlier `coxless-format` is migrated in memory. A trace of `mirrors` from 0.4.0 is checked against the model of that
    release, and `replay` compares only its plans.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

VERSION = 3
"""What is written. Version 1 has no `truths` and another encoding of None. `with_recorded_ghost` has the rest."""

Shape = frozenset[str]
"""The field names of a record."""


def _shapes(*records: str) -> frozenset[Shape]:
    return frozenset(frozenset(names.split()) for names in records)


_SINCE_1 = _shapes(
    # Both protocols, and two-phase commit.
    "rank name op result note",
    "instance entries",
    "prepared sent decision ranks",
    # The naive protocol.
    "store pulse budgets ghost ranks",
    "at iteration next arrived unheard waiting recorded",
    "crashes restarts skews",
    "decided arrivals died_at wrong",
    # The hardened protocol.
    "store pulse budgets ghost leaked ranks",
    "at conn me record members member flag holds signed full mode pending signatures unheard suspected beating "
    "proposal rival renewal wrote queue join_timeout",
    "crashes restarts suspicions failed_votes lost_replies store_losses second_processes leaves dead_marks "
    "clock_skews join_timeouts spared_wakes",
    "decided learned arrivals promised silent losing knowers astray adrift void wrong",
    "generation iteration epoch committed attention winner",
    "since members",
    "rank number nonce",
    "member flag",
    "member holds",
    "by of",
    "property what member",
)
_SINCE_2 = _SINCE_1 | _shapes("processes highest floors gone truths", "went holds told waited", "key value instance")
SHAPES = {1: _SINCE_1 | _shapes("processes highest floors gone"), 2: _SINCE_2, 3: _SINCE_2}
"""The records of each version. Released versions never change."""

_AFTER_LOST_NUMBERS = frozenset({"renewing", "overtaken_on"})
"""Fields that are set when the reply with an incarnation number is lost. Files up to 0.6.0 never have them."""

UNLESS_USUAL = _AFTER_LOST_NUMBERS.union(
    {"stale_reads", "monotonic_stale_reads", "past", "kept"}
    | {"hangs", "link_faults", "wrong_blames", "sickness", "evicted"}
)
"""Fields that are left out while they have their defaults: a trace without stale reads or gray failures does not speak
of them.
"""


def shapes_in(value: Any) -> Iterator[Shape]:
    """The shape of each record in a value."""
    if isinstance(value, Mapping):
        yield frozenset(value) - UNLESS_USUAL
        value = tuple(value.values())
    if isinstance(value, list | tuple):
        for part in value:
            yield from shapes_in(part)


def restricted(value: Any, shapes: frozenset[Shape]) -> Any:
    """The value without the fields that are newer than a file: each record is cut to the largest shape that it has."""
    match value:
        case list():
            return [restricted(part, shapes) for part in value]
        case {"#set": parts}:
            return {"#set": in_order(restricted(parts, shapes))}
        case {"#map": pairs}:
            return {"#map": in_order(restricted(pairs, shapes))}
        case dict():
            own = frozenset(value) - UNLESS_USUAL
            fitting = (shape for shape in shapes if shape and shape <= own)
            kept = own if own in shapes else max(fitting, key=len, default=own)
            kept |= UNLESS_USUAL - _AFTER_LOST_NUMBERS
            return {name: restricted(part, shapes) for name, part in value.items() if name in kept}
    return value


def in_order(values: Iterable[Any]) -> list[Any]:
    """The elements of a set or the pairs of a map, in the order in which they are written."""
    return sorted(values, key=lambda value: json.dumps(value, sort_keys=True))


def with_recorded_ghost(state: Any, recorded: Any, version: int, *, mutant: bool, restored: bool) -> Any:
    """Today's state, with the recorded values in those fields that the ghost of an earlier version computed otherwise.

    Args:
        state: Today's state of the hardened protocol.
        recorded: The same state in a file.
        version: Of the file.
        mutant: A guard is missing, so a process may say what is not true. Version 1 believed its vote, and found only
            some of the violations that today's ghost finds.
        restored: A process has tried to restore the register. Version 1 took a failed compare-and-swap for a restore.
            Versions 1 and 2 kept a joiner promised whose barrier was closed, and could report it as overlooked.
    """
    ghost, old = state["ghost"], recorded.get("ghost")
    if version > 2 or not isinstance(old, Mapping):
        return state
    believing = mutant and version == 1
    changed = ["promised"] if restored else []
    if version == 1:
        changed += ["arrivals"] * mutant + ["adrift", "knowers", "void"] * restored
    match old:
        case {"wrong": {"#tup": list(before)}}:
            now = ghost["wrong"]["#tup"]
            kept = [each for each in before if each in now or not (restored and _says_overlooked(each))]
            if kept == now or (believing and all(each in now for each in kept)):
                changed.append("wrong")
    return {**state, "ghost": ghost | {name: old[name] for name in changed if type(old.get(name)) is type(ghost[name])}}


def reported(state: Any) -> set[str]:
    """The properties of which the ghost of a state has noted a violation."""
    match state:
        case {"ghost": {"wrong": {"#tup": list(violations)}}}:
            return {str(each.get("property")) for each in violations if isinstance(each, Mapping)}
    return set()


def _says_overlooked(violation: Any) -> bool:
    return isinstance(violation, Mapping) and str(violation.get("what")).endswith("was overlooked")


def differences(recorded: Any, found: Any, place: str = "") -> Iterator[str]:
    """One line for each place in which a value in a file is not the model's."""
    match recorded, found:
        case _ if recorded == found:
            pass
        case {"#tup": list(ours)}, {"#tup": list(theirs)} if len(ours) == len(theirs):
            for index, pair in enumerate(zip(ours, theirs, strict=True)):
                yield from differences(*pair, f"{place}[{index}]")
        case dict(), dict() if _is_record(recorded) and _is_record(found):
            for name in found | recorded:
                yield from differences(recorded.get(name), found.get(name), f"{place}.{name}".lstrip("."))
        case _:
            yield f"{_cut(place)}: the trace has {_cut(_plain(recorded))}, the model {_cut(_plain(found))}"


def _is_record(value: dict[str, Any]) -> bool:
    return not value.keys() & {"#tup", "#set", "#map", "#bigint", "tag"}


def _plain(value: Any) -> str:
    match value:
        case None:
            return "no such field"
        case {"tag": "Nothing"}:
            return "nothing"
        case {"#tup": list(parts)} | {"#set": list(parts)} | {"#map": list(parts)} | list(parts):
            return f"[{', '.join(map(_plain, parts))}]"
        case dict():
            return f"({', '.join(f'{name}={_plain(part)}' for name, part in value.items())})"
    return json.dumps(value, ensure_ascii=False)


def _cut(text: str) -> str:
    return text if len(text) <= 48 else f"{text[:47]}…"
