"""The lines of a launcher's journal. docs/reference/formats.md says what each means."""

import json
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from coxless._internal.codec import typed
from coxless.savepoints.machine import Saved
from coxless.savepoints.records import Part
from coxless_traces.recordings.files import RecordedLines

KIND = "job"
FORMAT = 1
MOST_RANKS = 1 << 17
FIELDS: Mapping[str, Mapping[str, Any]] = {
    "launcher": {"format": int, "alone": bool, "checkpoints": bool, "start_over": bool},
    "start": {"part": Part, "saved": Saved | None},
    "resume": {"rank": int, "saved": Saved | None},
    "grant": {"rank": int, "slot": int, "number": int, "tick": int},
    "copied": {"rank": int, "whole": bool, "place": str},
    "whole": {"saved": Saved},
    "pull": {"number": int, "part": Part, "slot": int | None},
    "pulled": {"number": int, "part": Part},
    "vote": {"iteration": str, "me": str, "ok": bool, "number": int | None},
    "term": {"job": str, "position": tuple[int, int], "host": str, "crew": tuple[str, ...]},
    "decision": {"committed": bool, "same": bool, "missed": bool},
    "commit": {"saved": Saved},
    "drop": {},
    "holds": {"copies": tuple[tuple[int, tuple[Part, ...]], ...]},
    "detach": {},
    "ended": {},
    "report": {},
    "plan": {
        "iteration": str,
        "me": str,
        "action": str,
        "machines": tuple[str, ...],
        "saved": Saved | None,
        "departures": tuple[str, ...],
    },
    "load": {"saved": Saved, "parts": tuple[Part, ...]},
    "write": {"write": int, "saved": Saved, "parts": tuple[Part, ...]},
    "release": {"write": int},
    "wrote": {"write": int, "complete": bool},
    "unwritten": {"saved": Saved},
    "lost": {},
    "left": {"outcome": str, "cancelled": bool},
}


def parsed(fields: Mapping[str, Any]) -> SimpleNamespace:
    """A line with typed fields. Raises KeyError, TypeError or ValueError."""
    kinds = FIELDS[fields["what"]]
    if fields.get("format", FORMAT) != FORMAT:
        raise ValueError(f"it has the format {fields['format']!r:.20}, and this coxless reads {FORMAT}: upgrade it")
    return SimpleNamespace(what=fields["what"], **{name: typed(kind, fields[name]) for name, kind in kinds.items()})


def ranks_in(*parts: Part) -> frozenset[int]:
    """The ranks of some parts. Raises ValueError."""
    if not all(0 <= each.first < each.stop <= MOST_RANKS for each in parts):
        raise ValueError(f"no job has the parts {parts}")
    return frozenset(rank for each in parts for rank in range(*each))


def record_to(file: RecordedLines, kind: str, **fields: object) -> None:
    """Add a line to a journal in memory, as a file would give it back. Lines of other kinds are left out."""
    if kind == KIND:
        file.lines.append((len(file.lines) + 1, json.loads(json.dumps({"t": kind, **fields}))))
