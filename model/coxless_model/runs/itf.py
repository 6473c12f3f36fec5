"""Traces as files, in the JSON format of Apalache (ITF, "informal trace format").

A file holds the states of a run; the action that led to a state, with its store operation and reply, is in that state's
`#meta`. The file's own `#meta` holds a title and a few lines of prose, and the configuration of the system, so that the
run can be executed again, here or on a real store. The same trace gives the same bytes.

Values: numbers, strings and truth values are themselves, a tuple is {"#tup": [...]}, a set {"#set": [...]}, a mapping
{"#map": [[key, value], ...]}, a number beyond 2^53 {"#bigint": "..."}, a named tuple is an object with its fields, and
None is the variant {"tag": "Nothing", "value": {}}.

The format has no null. Readers in Python make a class of each variant and name it by the tag, so the tag cannot be
"None". formats.py has the versions; a file of an earlier one is migrated when it is read.
"""

import json
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT, Action, State, System, enabled, successors
from coxless_model.runs import files, formats
from coxless_model.runs.configuration import configuration, configured
from coxless_model.runs.formats import UNLESS_USUAL, in_order
from coxless_model.spec.environment import Hardened
from coxless_model.spec.ghost import BREAKING
from coxless_model.spec.process import NAMING

SUFFIX = ".itf.json"
FORMAT = "https://apalache-mc.org/docs/adr/015adr-trace.html"
NONE: Mapping[str, Any] = {"tag": "Nothing", "value": {}}
OLD_NONE: Mapping[str, Any] = {"tag": "None", "value": {"#tup": []}}
"""How version 1 encodes None. It tells versions 1 and 2 apart, whose files do not name their version."""
OF_ONE_RANK = "coxless one-rank trace 1"
"""The `format` of a file with the replies or the calls of a single rank, which is no run of a model."""
LARGEST = 2**53 - 1
ACTION = ("rank", "name", "op", "result", "note")
_LATER_GUARDS = ("renew_again", "clean_up_overruled")
"""The guards that a released protocol lacked."""


class CorruptTrace(ValueError):
    """A trace file that cannot be read; the message names the file and the place in it."""

    def __init__(self, message: str) -> None:
        super().__init__(files.printable(message))


class TraceFile(NamedTuple):
    """A trace as it is written: everything encoded."""

    title: str
    prose: str
    configuration: Mapping[str, Any]
    broken: str
    """The property that the run breaks, or an empty string."""
    wrong: str
    """How it breaks it."""
    variables: tuple[str, ...]
    states: tuple[Mapping[str, Any], ...]
    actions: tuple[Mapping[str, Any], ...]
    """One less than states."""
    loop: int | None = None
    """For a run that goes on for ever: the state to which it returns from the last one."""

    @property
    def system(self) -> System:
        return configured(self.configuration)


def trace_file(
    system: System,
    trace: Trace,
    *,
    title: str,
    prose: str = "",
    broken: str = "",
    wrong: str = "",
    loop: int | None = None,
) -> TraceFile:
    """The trace of a system as a file's content."""
    states = tuple(encode_state(state, system) for state in trace.states)
    actions = tuple(map(encode_action, trace.actions))
    return TraceFile(title, prose, configuration(system), broken, wrong, tuple(states[0]), states, actions, loop)


def encode(value: Any) -> Any:
    """A value of the model as JSON."""
    if value is None:
        return dict(NONE)
    if isinstance(value, bool | str):
        return value
    if isinstance(value, int):
        return value if abs(value) <= LARGEST else {"#bigint": str(value)}
    if isinstance(value, tuple):
        if hasattr(value, "_fields"):
            named = zip(value._fields, value, strict=True)
            defaults = value._field_defaults  # type: ignore[attr-defined]
            return {
                field: encode(part) for field, part in named if field not in UNLESS_USUAL or part != defaults[field]
            }
        return {"#tup": [encode(part) for part in value]}
    if isinstance(value, frozenset):
        return {"#set": in_order(map(encode, value))}
    if isinstance(value, Mapping):
        pairs = [[encode(key), encode(part)] for key, part in value.items()]
        return {"#map": in_order(pairs)}
    if isinstance(value, Enum):
        return value.name
    raise TypeError(f"{type(value).__name__} has no place in a trace: {value!r}")


def decode(value: Any) -> Any:
    """The value again; what was a named tuple is a dictionary."""
    match value:
        case bool() | int() | str():
            return value
        case {"#tup": list(parts), **rest} if not rest:
            return tuple(map(decode, parts))
        case {"#set": list(parts), **rest} if not rest:
            return frozenset(map(decode, parts))
        case {"#map": list(pairs), **rest} if not rest and all(type(pair) is list for pair in pairs):
            return {decode(key): decode(part) for key, part in pairs}
        case {"#bigint": str(digits), **rest} if not rest and re.fullmatch("-?[1-9][0-9]{0,999}", digits):
            return int(digits)
        case {"tag": "Nothing"} if value == NONE:
            return None
        case dict() if not any(key.startswith("#") for key in value):
            return {key: decode(part) for key, part in value.items()}
    raise ValueError(f"{json.dumps(value)[:60]} is not a value")


def encode_state(state: State, system: System | None = None) -> dict[str, Any]:
    """The shared part's fields and the ranks, each as a variable. All states of a system have the same variables."""
    shared = encode(state.shared)
    if isinstance(system, Hardened) and system.gray:
        shared["sickness"] = encode(state.shared.sickness)
    variables = shared if hasattr(state.shared, "_fields") else {"shared": shared}
    return {**variables, "ranks": encode(state.ranks)}


def encode_action(action: Action) -> dict[str, Any]:
    return {field: encode(part) for field, part in zip(ACTION, action, strict=True)}


# --- Writing and reading ----------------------------------------------------------------------------------------------


def dumps(trace: TraceFile) -> str:
    """The text of the file: each state on a line of its own, so that differences can be read."""
    meta = {
        "format": "ITF",
        "format-description": FORMAT,
        "coxless-format": formats.VERSION,
        "title": trace.title,
        "description": trace.prose,
        "property": trace.broken,
        "wrong": trace.wrong,
        "configuration": dict(trace.configuration),
    }
    parts = [f'"#meta": {json.dumps(meta, ensure_ascii=False, indent=1)}', f'"vars": {json.dumps(trace.variables)}']
    if trace.loop is not None:
        parts.append(f'"loop": {trace.loop}')
    lines = []
    for index, state in enumerate(trace.states):
        about: dict[str, Any] = {"index": index}
        if index:
            about["action"] = trace.actions[index - 1]
        lines.append(json.dumps({"#meta": about, **state}, ensure_ascii=False))
    parts.append('"states": [\n' + ",\n".join(lines) + "\n]")
    return "{\n" + ",\n".join(parts) + "\n}\n"


def write(path: Path, trace: TraceFile) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(dumps(trace), encoding="utf-8")


def stem(path: Path) -> str:
    """The name of a trace file without its ending."""
    return path.name.removesuffix(SUFFIX) if path.name.endswith(SUFFIX) else path.stem


def read(path: Path) -> TraceFile:
    """The file's content. Raises CorruptTrace if it is not a trace, or beyond the limits."""
    try:
        return loads(files.read_text(path), str(path))
    except files.Unreadable as error:
        raise CorruptTrace(f"{path}: {error}") from None
    except MemoryError:
        pass  # what was read so far is freed only when this block ends
    raise CorruptTrace(f"{path}: does not fit into the memory of this process: allow more, or take a shorter trace")


def loads(text: str, name: str = "trace") -> TraceFile:
    """The trace in a text, in today's version of the format. Raises CorruptTrace, whose message begins with `name`."""
    version: Any = 2

    def as_written_today(found: dict[str, Any]) -> Any:
        nonlocal version
        if found == OLD_NONE:
            version = 1
            return dict(NONE)
        return _canonical(found) if len(found) == 1 else found

    try:
        whole = files.parse(text, as_written_today)
    except files.Unreadable as error:
        raise CorruptTrace(f"{name}: {error}") from None
    take = _Reader(name)
    if isinstance(whole, dict) and whole.get("format") == OF_ONE_RANK:
        take.wrong("is a trace of one rank, and no run of a model: only `coxless replay FILE` opens it")
    meta = take.field(whole, "#meta", dict, "the file")
    version = meta.get("coxless-format", version)
    if type(version) is not int or version not in formats.SHAPES:
        take.wrong(
            f"its coxless-format is {json.dumps(version)[:40]}, and this coxless reads 1 to {formats.VERSION}: "
            "if a later one wrote it, upgrade coxless"
        )
    title = files.printable(take.field(meta, "title", str, "#meta"))
    prose, broken, wrong = (
        files.printable(take.field(meta, key, str, "#meta")) if key in meta else ""
        for key in ("description", "property", "wrong")
    )
    settings = take.field(meta, "configuration", dict, "#meta")
    try:
        system = configured(settings)
    except ValueError as error:
        raise CorruptTrace(f"{name}: #meta.configuration: {error}") from None
    variables = take.field(whole, "vars", list, "the file")
    if not all(isinstance(each, str) for each in variables):
        take.wrong("the file: vars is not a list of names")
    loop = take.field(whole, "loop", int, "the file") if "loop" in whole else None
    states: list[Mapping[str, Any]] = []
    actions: list[Mapping[str, Any]] = []
    for index, entry in enumerate(take.field(whole, "states", list, "the file")):
        place = f"states[{index}]"
        about = take.field(entry, "#meta", dict, place)
        if about.get("index") != index:
            take.wrong(f"{place}: its index is {about.get('index')!r:.60}")
        state = {key: value for key, value in entry.items() if key != "#meta"}
        if sorted(state) != sorted(variables):
            take.wrong(f"{place}: has the variables {', '.join(state):.200} and not those of `vars`")
        for variable, value in state.items():
            take.value(value, f"{place}.{variable}")
        states.append({variable: state[variable] for variable in variables})
        if index:
            action = take.field(about, "action", dict, f"{place}.#meta")
            if action.keys() != {*ACTION} or type(action["rank"]) is not int or not isinstance(action["name"], str):
                take.wrong(f"{place}: its action has to have {', '.join(ACTION)}")
            take.value(action, f"{place}.#meta.action")
            actions.append({field: action[field] for field in ACTION})
    if not states:
        take.wrong("it has no states")
    if loop is not None and not 0 <= loop < len(states):
        take.wrong(f"it goes back to state {loop}, which there is not")
    trace = TraceFile(title, prose, settings, broken, wrong, tuple(variables), tuple(states), tuple(actions), loop)
    if isinstance(system, Hardened) and any(
        each["name"] == "restore_members" or _loses_a_number(each) for each in actions
    ):
        trace = next(
            (each for each in _readings(trace) if isinstance(execute(each.system, each, version), Trace)), trace
        )
    return trace if version == formats.VERSION else _migrated(trace.system, trace, version, name)


def _canonical(value: dict[str, Any]) -> Any:
    """Other writers of the format order sets and maps as they like, and write every integer as a #bigint."""
    match value:
        case {"#set": list(parts)}:
            return {"#set": in_order(parts)}
        case {"#map": list(pairs)}:
            return {"#map": in_order(pairs)}
        case {"#bigint": str(digits)} if re.fullmatch("-?[0-9]{1,16}", digits):
            return encode(int(digits))
    return value


def _migrated(system: System, trace: TraceFile, version: int, name: str) -> TraceFile:
    """The same run with the states of today's model, which have the fields that the file lacks."""
    run = execute(system, trace, version)
    if isinstance(run, Deviation):
        raise CorruptTrace(f"{name}: {run}")
    today = trace_file(
        system, run, title=trace.title, prose=trace.prose, broken=trace.broken, wrong=trace.wrong, loop=trace.loop
    )
    if trace.broken in formats.reported(trace.states[-1]) - formats.reported(today.states[-1]):
        return _without_violation(today)
    return today


def _without_violation(trace: TraceFile) -> TraceFile:
    note = f"An earlier model took this run for a violation of {trace.broken}. Today's model does not."
    return trace._replace(prose=f"{trace.prose} {note}".lstrip(), broken="", wrong="")


def _loses_a_number(action: Mapping[str, Any]) -> bool:
    return action["name"] in NAMING and any(word in str(action["note"]) for word in BREAKING)


def _readings(trace: TraceFile) -> Iterator[TraceFile]:
    """Yield the trace as it is, and then as each earlier protocol would have meant it.

    A run that needs a later guard to be missing is a run of today's mutant. Up to 0.6.0 the model also took it for a
    violation of L2 if a process gave way to another one that had lost the reply with its number.
    """
    missing = trace.configuration.get("missing", ())
    readings = [trace]
    for guard in (each for each in _LATER_GUARDS if each not in missing):
        readings += [_without_guard(each, guard) for each in readings]
    yield from readings
    match trace.states[-2:]:
        case ({"ghost": {"wrong": before}}, {"ghost": dict(ghost)} as last) if trace.broken == "L2":
            if any(map(_loses_a_number, trace.actions)):
                states = (*trace.states[:-1], {**last, "ghost": ghost | {"wrong": before}})
                yield from (_without_violation(each._replace(states=states)) for each in readings)


def _without_guard(trace: TraceFile, guard: str) -> TraceFile:
    return trace._replace(
        configuration={**trace.configuration, "missing": [*trace.configuration.get("missing", ()), guard]},
        prose=f"{trace.prose} An earlier protocol made this run. It lacked the guard `{guard}`.".lstrip(),
    )


class _Reader:
    def __init__(self, name: str) -> None:
        self.name = name

    def wrong(self, what: str) -> None:
        raise CorruptTrace(f"{self.name}: {what}")

    def field(self, holder: Any, key: str, kind: type, place: str) -> Any:
        if not isinstance(holder, dict):
            self.wrong(f"{place} is not an object")
        if key not in holder:
            self.wrong(f"{place}: {key} is missing")
        if type(holder[key]) is not kind:
            self.wrong(f"{place}: {key} is not {NAMES[kind]}")
        return holder[key]

    def value(self, value: Any, place: str) -> None:
        try:
            decode(value)
        except (ValueError, TypeError) as error:
            self.wrong(f"{place}: {error}")


NAMES = {dict: "an object", list: "a list", str: "a string", int: "a number"}

# --- Executing again --------------------------------------------------------------------------------------------------


class Deviation(NamedTuple):
    """Where a trace is not a run of the system."""

    step: int
    """The index of the state at which they differ."""
    wrong: str
    """A sentence, and indented lines with the details."""

    def __str__(self) -> str:
        return (
            f"this is no run of the model: state {self.step}: {self.wrong}\n"
            "Undo the change to the file. If the model has changed, generate the trace again."
        )


def execute(system: System, trace: TraceFile, version: int = formats.VERSION) -> Trace | Deviation:
    """Execute a trace of this format version on the system. Returns its states and actions, or where it deviates."""
    shapes = formats.SHAPES[version].union(formats.shapes_in([trace.states, trace.actions]))
    states: list[State] = [system.initial()]
    actions: list[Action] = []

    def differing(recorded: Mapping[str, Any]) -> str:
        """How the latest state differs from the recorded one."""
        found = encode_state(states[-1], system)
        if found != recorded:
            found = formats.restricted(found, shapes)
        if version < formats.VERSION and isinstance(system, Hardened):
            restored = any(each.name == "restore_register" for each in actions)
            found = formats.with_recorded_ghost(
                found, recorded, version, mutant=bool(system.setting.missing), restored=restored
            )
        return "" if found == recorded else _differing(found, recorded)

    if variables := differing(trace.states[0]):
        return Deviation(0, f"the initial state differs in {variables}")
    for index, action in enumerate(trace.actions, start=1):
        for candidate, after in successors(system, states[-1]):
            if candidate.name == action["name"] and formats.restricted(encode_action(candidate), shapes) == action:
                states.append(after)
                actions.append(candidate)
                break
        else:
            offered = [formats.restricted(encode_action(each), shapes) for each in enabled(system, states[-1])]
            return Deviation(index, _not_enabled(action, offered))
        if variables := differing(trace.states[index]):
            return Deviation(index, f"after {action['name']} the state differs in {variables}")
    if trace.loop is not None and trace.states[trace.loop] != trace.states[-1]:
        return Deviation(
            len(trace.actions), f"the last state is not state {trace.loop}, to which it is said to go back"
        )
    return Trace(tuple(states), tuple(actions))


def deviation(system: System, trace: TraceFile) -> Deviation | None:
    """Where the trace deviates from the system, if it does."""
    found = execute(system, trace)
    return found if isinstance(found, Deviation) else None


def executed(system: System, trace: TraceFile) -> Trace:
    """The states and actions of a trace that does not deviate."""
    found = execute(system, trace)
    assert isinstance(found, Trace), found
    return found


def _differing(found: Mapping[str, Any], recorded: Mapping[str, Any]) -> str:
    variables = ", ".join(key for key in found if found[key] != recorded.get(key)) or "its variables"
    return variables + _details(formats.differences(recorded, found))


def _not_enabled(action: Mapping[str, Any], offered: list[dict[str, Any]]) -> str:
    """How the action differs from the most similar enabled one, or else what its rank could do."""
    who = "the environment" if action["rank"] == ENVIRONMENT else f"rank {action['rank']}"
    head = f"{action['name']:.60} of {who} is not enabled"
    own = [each for each in offered if each["rank"] == action["rank"]]
    if alike := [list(formats.differences(action, each)) for each in own if each["name"] == action["name"]]:
        nearest = min(alike, key=len)
        return f"{head} in this form{_details(nearest)}"
    steps = ", ".join(dict.fromkeys(each["name"] for each in own)) or "nothing"
    return head + _details(textwrap.wrap(f"enabled for {who}: {steps}", 100))


def _details(lines: Iterable[str]) -> str:
    shown = list(islice(lines, 6))
    return "".join(f"\n  {line}" for line in (shown if len(shown) < 6 else [*shown[:5], "and more"]))
