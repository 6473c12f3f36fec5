"""Store operations and their replies in few words, as they stand at the arrows of a picture."""

import re
from collections.abc import Iterable
from typing import Any

from coxless_model.spec.naive import ARRIVED, CONSENSUS, HEARTBEAT
from coxless_model.spec.store import MISSING, PROBE, THERE, Key, Operation
from coxless_model.spec.values import Epoch, Listed, Member, Record, Signature

FLAGS = {"o": "ok", "f": "failed", "j": "without the model"}
NOTHING = "nothing"
EXPLAINED = (
    (r"\(register", "The register is the key that says which iteration has been decided."),
    (r"compare_set\(", "compare_set changes a key only if it still holds the old value."),
    (r"barrier\(", "barrier counts the caller, and answers once so many ranks have been counted."),
    (r"\(signatures", "A rank signs 'ok' or 'failed' for its step, or 'without the model' if it has none yet."),
    (r"attention", "The attention flag makes the next decision read the signatures first."),
    (r": parts? \d", "Part 0 is the state of rank 0. A copy is open until its machine knows of the commit."),
    (r"MIN is", "MIN is the fewest machines that may train. A term names the voters, and who runs the store."),
    (r"the tie broken", "In coxless a tie goes to the half with the first store's address, or else with the store."),
)
"""A pattern in the texts of a picture, and what a reader has to know where it occurs."""
_KEYS = {"count": "count", "full": "signal", "arrived": "signatures"}
"""The keys of one barrier."""
_REWRITES = (
    (r"\bthe rank of (?=rank)", ""),
    (r"\b(listed for|left out of|evicted from|now takes part in|fail, and now) (?=\d)", r"\1 iteration "),
    (
        r"^(iteration \d+ (?:counts|does not count)), with the votes of nobody",
        r"the update of \1, and nobody has voted",
    ),
    (r"^(?=iteration \d+ (counts|does not count))", "the update of "),
    (r"with the votes of nobody", "and nobody has voted"),
    (r"with the votes", "and the ranks have voted"),
    (r"^(.*) is the name of another process", r"a new process of \1 has the number of an earlier one"),
    (r"arrived with (?=[ofj],)", "has voted "),
    (r"^1 keys were", "1 key was"),
    (r"gave up, and nobody has", "has exited, though no newer process has"),
    (r"had raised attention to join", "had asked to join"),
    (r"\bincarnations\b", "processes"),
    (r"\bincarnation\b", "process"),
    (r"is founded without", "starts without"),
    # In the naive protocol. The heartbeat of either rank is that of a dead process.
    (r"has just been restarted", "has just crashed or restarted"),
    (r"took a rank from (\d+) to (\d+)", r"took a rank from iteration \1 to iteration \2"),
    (r"an arrival at (\d+); it is waited for for ever", r"an arrival after iteration \1, so all wait for ever"),
    (r"nothing is promised to happen any more, and L\d .*", "the ranks that are left wait for ever"),
    (r"and L1 does not come about", "and the iteration never advances"),
    (r"and L2 does not come about", "and a rank never takes part again"),
)


def member(which: Member) -> str:
    """`rank 0` for its first process, and `rank 0 (process 2)` for its second one."""
    return f"rank {_numbered(which)}"


def _numbered(which: Member) -> str:
    if losses := abs(which.nonce):  # the store counts the processes anew after each loss
        return (
            f"{which.rank} (process {which.number} since {f'store loss {losses}' if losses > 1 else 'the store loss'})"
        )
    return str(which.rank) if which.number == 1 else f"{which.rank} (process {which.number})"


def ranks(members: Iterable[Member | int]) -> str:
    """`rank 0`, `ranks 0 and 2`, `nobody`."""
    names = tuple(_numbered(each) if isinstance(each, Member) else str(each) for each in members)
    return f"rank{'s' if len(names) > 1 else ''} {several(names)}" if names else "nobody"


def sentence(wrong: str) -> str:
    """A sentence of a property in the words of the narration. Stored states hold the model's own wording."""
    wrong = re.sub(r"\b(\d+)\.(\d+)-(-?\d+)\b", lambda found: member(Member(*map(int, found.groups()))), wrong)
    for pattern, replacement in _REWRITES:
        wrong = re.sub(pattern, replacement, wrong)
    wrong = re.sub(r"(?<=for good: ).*", lambda found: ", ".join(_KEYS.get(k, k) for k in found[0].split(", ")), wrong)
    votes = r"(?<=voted )[ofj](,[ofj])*\b"
    return re.sub(votes, lambda found: several(tuple(f'"{FLAGS[each]}"' for each in found[0].split(","))), wrong)


def explained(texts: Iterable[str]) -> tuple[str, ...]:
    """What a reader of the texts has to know."""
    together = "\n".join(texts)
    return tuple(sentence for pattern, sentence in EXPLAINED if re.search(pattern, together))


def listed(members: tuple[Listed, ...]) -> str:
    return _grouped((each.member, "" if each.holds else FLAGS["j"]) for each in members)


def _grouped(remarks: Iterable[tuple[Member, str]]) -> str:
    """`ranks 0 and 1 ok; rank 2 failed`."""
    groups: dict[str, list[Member]] = {}
    for who, remark in remarks:
        groups.setdefault(remark, []).append(who)
    return "; ".join(f"{ranks(who)} {remark}".rstrip() for remark, who in groups.items())


def several(names: tuple[str, ...]) -> str:
    """`0`, `0 and 1`, `0, 1 and 2`."""
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def record(which: Record, *, details: bool = False) -> str:
    """The iteration that was decided. The details are by whom, and whether the update before it counts."""
    text = f"iteration {which.iteration}"
    if which.attention and which.iteration:
        text += " with the attention flag"
    if details and which.winner is not None:
        text += f", won by {member(which.winner)}"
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
            return value((what,))
        case (Signature(), *_):
            return _grouped((each.member, FLAGS[each.flag]) for each in what)
        case (Member(), *_):
            return ranks(what)
        case (Listed(), *_):
            return listed(what)
        case tuple():
            return ", ".join(map(value, what))
        case str() if what in (MISSING, PROBE):
            return NOTHING
        case _:
            return str(what)


def key(which: Key) -> str:
    """A short name for a key. docs/protocol.md has the full ones."""
    match which:
        case ("members", Epoch(since=since)) | ("members", (since,)):
            return f"members since iteration {since}"
        case ("count" | "full" | "arrived" as kind, k):
            return f"{_KEYS[kind]} {f'after iteration {k}' if k else 'at the start'}"
        case ("incarnation", rank):
            return f"process counter of rank {rank}"
        case (kind, whose) if kind in ("heartbeat", HEARTBEAT):
            return f"heartbeat of {ranks([whose])}"
        case ("last_iteration", rank):
            return f"iteration of rank {rank}"
        case _:
            return ":".join(map(str, which)).removeprefix("drawn_")


def held(where: Key, what: Any) -> str:
    """A value of this key. Two keys of the naive protocol hold ranks as plain numbers."""
    if where[:1] in (ARRIVED, CONSENSUS) and type(what) in (int, tuple):
        return ranks(what if type(what) is tuple else [what])
    return value(what)


def operation(op: Operation) -> str:
    """The call: `compare_set(register, from iteration 0 to iteration 1, won by rank 0)`."""
    name, where, *arguments = op
    said = [str(each) if name == "add" else held(where, each) for each in arguments]
    if name == "compare_set":
        if isinstance(arguments[0], Record):
            said[0] = record(arguments[0])
            if arguments[1] == arguments[0].raised():
                said[1] = record(arguments[1])
        said = [f"from {said[0]} to {said[1]}"]
    elif name.startswith("barrier"):
        said = [f"{arguments[0]} rank{'s' * (arguments[0] != 1)}"]
    elif (where[0], *arguments) in (("full", 1), (HEARTBEAT, "beat")):  # only the key counts
        said = []
    return f"{name.removesuffix('_reply')}({', '.join((key(where), *said))})"


def reply(op: Operation, result: Any) -> str:
    """What the store answered. Empty if the caller goes on waiting, or gets no answer at all."""
    match op:
        case ("compare_set", where, expected, _) if expected == MISSING:
            return f"it holds {held(where, result)}"
        case ("compare_set", _, expected, desired):
            if result == desired:
                return "changed"
            return (
                "not changed: the key is missing"
                if result == expected
                else f"not changed: it holds {held(op[1], result)}"
            )
        case ("barrier" | "barrier_reply", *_):
            return "all have arrived" if result == THERE else ""
        case ("wait", _):
            return "it is there" if result == THERE else ""
        case ("read", ("heartbeat" | "drawn_heartbeat", _)):
            return {"fresh": "fresh", "stale": "old"}.get(result, value(result))
        case ("delete_key", _):
            return "deleted" if result else "it was not there"
        case _:
            return "" if result is None else str(result) if op[0] == "add" else held(op[1], result)
