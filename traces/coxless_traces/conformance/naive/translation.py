"""Converts the operations, replies and store contents of the naive protocol's model to those of a real store."""

from typing import Any

from coxless.protocol import Operation
from coxless.protocol.operations import Add, Append, CompareSet, Delete, Read, Set, Wait
from coxless_model.checker.system import Action, State
from coxless_model.spec.naive import REUSED
from coxless_model.spec.store import PROBE, THERE, Key, key_text
from coxless_traces.conformance.naive import protocol as naive


def key(which: Key) -> str:
    """Convert a key of the model's store, a tuple of a name and numbers, to the string key in a real store.

    Numbers that a user's variant of the protocol has added to a key, such as the iteration, follow after colons.
    """
    return ":".join((key_text(which[:1]), *map(str, which[1:]))) if which[:1] in REUSED else key_text(which)


def text(value: Any) -> str:
    return "".join(f"{rank}," for rank in value) if isinstance(value, tuple) else str(value)


def operation(step: str, op: tuple[Any, ...]) -> Operation:
    name, where, *arguments = op
    match name:
        case "add":
            return Add(step, key(where), arguments[0])
        case "set":
            return Set(step, key(where), text(arguments[0]))
        case "append":
            return Append(step, key(where), f"{arguments[0]},")
        case "compare_set":
            return CompareSet(step, key(where), *map(text, arguments))
        case "read":
            return Read(step, key(where))
        case "wait":
            return Wait(step, key(where))
        case "delete_key":
            return Delete(step, key(where))
    raise ValueError(f"the naive protocol has no operation {name!r}")


def performed(issued: naive.NaiveOperation) -> Operation:
    """Convert a heartbeat operation of the naive protocol to a plain set or read; return any other one unchanged."""
    match issued:
        case naive.SendHeartbeat(step, rank):
            return Set(step, naive.heartbeat(rank), "beat")
        case naive.ReadHeartbeatAge(step, rank):
            return Read(step, naive.heartbeat(rank))
    return issued


def reply(op: tuple[Any, ...], result: Any) -> object:
    """Convert the model's `result` of the store operation `op` to the reply that the protocol's code expects."""
    if op[0] in ("set", "append", "delete_key") or result == PROBE:
        return None
    if op[0] == "wait":
        return bool(result == THERE)
    return result if op[0] == "add" else text(result)


def settled(action: Action, given: object) -> object:
    """Normalize a real store's reply for comparison: the list of arrived ranks is sorted and deduplicated."""
    assert action.op is not None
    return _settled(key(action.op[1]), given) if isinstance(given, str) else given


def contents(state: State) -> dict[str, str]:
    """Return the contents of the model's store, with the keys and values of a real store."""
    beats = {naive.heartbeat(rank): "beat" for rank, seen in enumerate(state.shared.pulse) if seen != "never"}
    return {key(which): text(value) for which, value in state.shared.store.entries} | beats


def normal(held: dict[str, str]) -> dict[str, str]:
    """Normalize a real store's contents for comparison: the list of arrived ranks is sorted and deduplicated."""
    return {name: _settled(name, value) for name, value in held.items()}


def _settled(name: str, value: str) -> str:
    if not name.startswith(naive.ARRIVED):
        return value
    return text(tuple(sorted({int(rank) for rank in value.split(",") if rank})))
