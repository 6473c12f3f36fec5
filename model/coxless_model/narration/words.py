"""Store operations and their replies in few words, as they stand at the arrows of a picture.

The notation is that of the pictures in docs/explanation/protocol.md: an iteration stands for the record of it.
"""

import re
from collections.abc import Iterable
from typing import Any

from coxless_model.spec.store import MISSING, PROBE, THERE, Key, Operation, member_text
from coxless_model.spec.values import Epoch, Listed, Member, Record, Signature

FLAGS = {"o": "ok", "f": "failed", "j": "without model"}
NOTHING = "nothing"
EXPLAINED = (
    (r"compare_set\(", "compare_set(key, old, new) changes the key only if it holds the old value."),
    (r"barrier\(", "barrier(key, n) counts the caller, and answers once n have been counted."),
    (
        r"\d (ok|failed|without model)",
        "A rank signs ok or failed for its step, or without model if it has yet to get it.",
    ),
    (r"attention", "attention: the next decision has to read the signatures first."),
    (r"genesis", "genesis: the job has begun, and no iteration is decided yet."),
    (r"\d\*", "0* is a rank 0 that does not hold the model yet."),
    (r"\b\d+\.\d", "0.2 is the second process of rank 0."),
    (r"\b\d+\.\d+--?\d", "0.1-1 is a process 1 that was named after the store had lost its data."),
    (r": parts? \d", "Part 0 is the state of rank 0. A copy is open until its machine knows of the commit."),
    (r"MIN is", "MIN is the fewest machines that may train. A term names the voters, and who runs the store."),
    (r"the tie broken", "In coxless a tie goes to the half with the first store's address, or else with the store."),
)
"""A pattern in the texts of a picture, and what a reader has to know where it occurs."""


def member(which: Member) -> str:
    """`0` for the first process of rank 0, `0.2` for its second one."""
    if which.nonce:
        return member_text(which)
    return str(which.rank) if which.number == 1 else f"{which.rank}.{which.number}"


def shortened(sentence: str) -> str:
    """A sentence of the model, with the members in it named as in the picture."""
    return re.sub(r"\b(\d+)\.(\d+)-(-?\d+)\b", lambda found: member(Member(*map(int, found.groups()))), sentence)


def explained(texts: Iterable[str]) -> tuple[str, ...]:
    """What a reader of the texts has to know."""
    together = "\n".join(texts)
    return tuple(sentence for pattern, sentence in EXPLAINED if re.search(pattern, together))


def listed(members: tuple[Listed, ...]) -> str:
    return ", ".join(member(each.member) + ("" if each.holds else "*") for each in members)


def several(names: tuple[str, ...]) -> str:
    """`0`, `0 and 1`, `0, 1 and 2`."""
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def record(which: Record, *, details: bool = False) -> str:
    """The iteration that was decided. The details are by whom, and whether the update before it counts."""
    if which.iteration == 0:
        return "genesis"
    text = str(which.iteration)
    if details and which.winner is not None:
        text += f" by {member(which.winner)}"
    if which.attention:
        text += " + attention"
    if details and which.iteration > 1:
        text += f"; update {which.iteration - 1} {'counts' if which.committed else 'does not count'}"
    return text


def value(what: Any) -> str:
    match what:
        case None:
            return NOTHING
        case Record():
            return record(what, details=True)
        case Member():
            return member(what)
        case Signature():
            return f"{member(what.member)} {FLAGS[what.flag]}"
        case (Listed(), *_):
            return listed(what)
        case tuple():
            return ", ".join(map(value, what))
        case str() if what in (MISSING, PROBE):
            return NOTHING
        case _:
            return str(what)


def key(which: Key) -> str:
    """A short name for a key. docs/explanation/protocol.md has the full ones."""
    match which:
        case ("members", Epoch() as epoch):
            return f"list {epoch.since}"
        case ("members", (since,)):
            return f"list {since}"
        case ("incarnation" | "heartbeat" | "drawn_heartbeat" as kind, whose):
            return f"{kind.removeprefix('drawn_')} of {value(whose)}"
        case ("last_iteration", rank):
            return f"iteration of {rank}"
        case _:
            return " ".join(map(str, which)).removeprefix("drawn_")


def operation(op: Operation) -> str:
    """The call: `compare_set(register, genesis, 1 by 0)`."""
    name, where, *arguments = op
    said = [value(each) for each in arguments]
    if name == "compare_set" and isinstance(arguments[0], Record):
        said[0] = record(arguments[0])
        if arguments[1] == arguments[0].raised():
            said[1] = record(arguments[1])
    return f"{name.removesuffix('_reply')}({', '.join((key(where), *said))})"


def reply(op: Operation, result: Any) -> str:
    """What the store answered. Empty if the caller goes on waiting, or gets no answer at all."""
    match op:
        case ("compare_set", _, expected, _) if expected == MISSING:
            return value(result)
        case ("compare_set", _, expected, desired):
            if result == desired:
                return "changed"
            return "not changed: the key is missing" if result == expected else f"not changed: {value(result)}"
        case ("barrier" | "barrier_reply", *_):
            return "all have arrived" if result == THERE else ""
        case ("wait", _):
            return "it is there" if result == THERE else ""
        case ("read", ("heartbeat" | "drawn_heartbeat", _)):
            return {"fresh": "fresh", "stale": "old"}.get(result, value(result))
        case ("delete_key", _):
            return "deleted" if result else "it was not there"
        case _:
            return "" if result is None else value(result)
