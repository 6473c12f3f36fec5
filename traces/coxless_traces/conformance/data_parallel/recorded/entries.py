"""Parses the training events that a process recorded, each with the optimizer steps and other changes before it."""

from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple

from coxless.training.machine import text
from coxless.training.machine.state import Decided, Freshness, Phase, Reduced, Waiting
from coxless_traces.conformance.data_parallel.recorded.deferral import RecordedEvent, recorded_event
from coxless_traces.recordings.files import Flaw, Line, RecordedLines


class DisagreementError(Exception):
    """A recording shows something that no correct run of the library can produce."""


class Start(NamedTuple):
    """The recorded initial state of a process, at its script's first call to the library."""

    nonce: str
    rank: int
    waiting: Waiting
    replica: Freshness
    position: int
    optimizers: int
    scaler: bool


class Entry(NamedTuple):
    """One recorded event of the training state machine, with the optimizer steps and rollbacks that preceded it."""

    file: str
    line: int
    event: RecordedEvent
    phase: Phase
    """The machine's phase after the event."""
    stepped: tuple[int, ...] = ()
    """How often each optimizer has made a step since the event before."""
    restored: int = 0
    """How often the snapshot was restored since then."""
    position: int | None = None
    """The model's position (its training progress), if it has changed since the previous event."""
    epoch: str = ""
    """For a `Decided` event: the epoch (the name of the list of members) of the new iteration."""
    advanced: bool = False
    """For a `Decided` event: whether the crew had advanced before the state machine came to vote."""
    positions: int = 0
    """For a `Reduced` event: by how much the update advances the training position."""
    void: bool = False
    """For a `Reduced` event: whether the update only advances the position, without an optimizer step."""


def read_entries(file: RecordedLines, unreadable: list[Flaw]) -> Iterator[Start | Entry]:
    """Parse a process's training recording: yield its initial state, and then each of its events.

    Parsing stops at the first damaged line, and appends a description of that line to `unreadable`.
    """
    start: Start | None = None
    seen: dict[str, Any] = {}
    due = None
    for number, line in file.lines:
        try:
            if start is not None and line["n"] != due:
                raise ValueError("the line before it is missing")
            if line["t"] == "machine" and start is None:
                yield (start := _start(line))
            elif line["t"] in ("machine", "events"):
                if start is None or line["t"] == "machine":
                    raise ValueError("the events follow exactly one line of the kind machine")
                if line["events"] == ["interrupted"]:
                    return
                yield from list(_entries(file.name, number, line["events"], seen))
            due = None if start is None else line["n"] + 1
        except (ValueError, KeyError, TypeError) as error:
            what = f"{error} is missing or unknown" if isinstance(error, KeyError) else str(error)
            unreadable.append(Flaw(file.name, number, f"not understood: {what[:200]}", damaged=True))
            return


def _start(line: Line) -> Start:
    if line["version"] != text.VERSION:
        raise ValueError(f"its events are of version {line['version']!r}, and this coxless reads {text.VERSION}")
    # Earlier releases had one more level. It shows only in the recorded statuses, so the events replay alike.
    waiting = Waiting.BETWEEN_CALLS if line["waiting"] == "ALWAYS" else Waiting[line["waiting"]]
    fields = line | {"waiting": waiting, "replica": Freshness[line["replica"]]}
    for name, kind in Start.__annotations__.items():
        if type(fields[name]) is not kind:
            raise ValueError(f"{name} is no {kind.__name__}")
    return Start._make(fields[name] for name in Start._fields)


def _entries(file: str, number: int, texts: object, seen: dict[str, Any]) -> Iterator[Entry]:
    """Yield the training events in `texts`, the list of strings on line `number` of the recording `file`.

    Some strings are no events but observations, such as a count of optimizer steps. They are kept in `seen`, also from
    one line to the next, until they are attached to the event that follows them.
    """
    if not isinstance(texts, list) or not all(isinstance(each, str) for each in texts):
        raise ValueError("events is no list of texts")
    for each in texts:
        if not each[:1].isupper():
            _observe(each, seen)
            continue
        event, phase = _event(each)
        kept: dict[str, Any] = {name: seen.pop(name) for name in ("epoch", "advanced") if name in seen}
        if isinstance(event, Decided):
            seen["epoch"], seen["advanced"] = kept["epoch"], kept.pop("advanced", False)
        if isinstance(event, Reduced) and "positions" not in seen:
            raise ValueError("Reduced comes without its update")
        yield Entry(file, number, event, phase, **seen)
        seen.clear()
        seen |= kept


@lru_cache(maxsize=64)
def _event(words: str) -> tuple[RecordedEvent, Phase]:
    name, *fields, phase = words.split(" ")
    return recorded_event(name, *fields), Phase[phase]


def _observe(words: str, seen: dict[str, Any]) -> None:
    match words.split(" "):
        case ["stepped", *counts] if counts and "stepped" not in seen:
            seen["stepped"] = tuple(map(int, counts))
        case ["restored" | "position" as name, count] if name not in seen:
            seen[name] = int(count)
        case ["update" | "void" as name, count] if "positions" not in seen:
            seen["positions"], seen["void"] = int(count), name == "void"
        case ["epoch", name]:
            seen["epoch"] = name
        case ["advanced"]:
            seen["advanced"] = True
        case _:
            raise ValueError(f"{words!r} is no observation, or comes twice before one event")
