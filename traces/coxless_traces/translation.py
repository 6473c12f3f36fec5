"""Translates the model's values to the text that the library writes, and that text to the model's values.

The functions go from the model to the library, for a replay. The class `Words` goes back, for a recording. The
model's nonces and generations are small integers. Each has a fixed text with the same order, so a translation needs
no memory and gives the same text in every run.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any

from coxless.errors import CorruptStoreError
from coxless.protocol import Operation, keys
from coxless.protocol.operations import Add, Append, Barrier, CompareSet, Delete, Read, ReadHeartbeat, Set, Wait
from coxless.protocol.values import (
    DEAD,
    LEFT,
    NO_EPOCH,
    Listed,
    Member,
    Record,
    Signature,
    encode_members,
    epoch_of,
    parse_member,
    parse_record,
    parse_signatures,
)
from coxless.protocol.values import parse_members as parse_list
from coxless_model.checker.system import Action
from coxless_model.spec import values as model
from coxless_model.spec.store import MISSING, PROBE, THERE, Store

Contents = dict[str, str]
"""Everything that the store holds, except the heartbeats."""


KNOWN = 1 << 17


def by_identity[Given, Translated](translate: Callable[[Given], Translated]) -> Callable[[Given], Translated]:
    """Remember the translation of each object.

    Values of the model never change, but they do not store their hash. To look one up by value hashes everything in it,
    which costs more than the rest of a replay's step.
    """
    known: dict[int, tuple[Given, Translated]] = {}

    def remembered(given: Given) -> Translated:
        found = known.get(id(given))
        if found is None:
            if len(known) >= KNOWN:
                known.clear()
            # The cache keeps the object, so no other object can get its id.
            found = known[id(given)] = given, translate(given)
        return found[1]

    return remembered


def number_text(number: int) -> str:
    """The text of a nonce or a generation.

    The model's own numbers are -128 to 127, and their texts have the same order. A larger number stands for a recorded
    text, which is returned.
    """
    if number > 127:  # `Words` has made it from the text
        return number.to_bytes(16, "big").rstrip(b"\0").decode("ascii")
    return f"{number + 128:02x}"


def member(given: model.Member) -> Member:
    return Member(given.rank, given.number, number_text(given.nonce))


def listed(given: model.Members) -> tuple[Listed, ...]:
    return tuple(Listed(member(one.member), one.holds) for one in given)


@lru_cache(maxsize=1 << 12)
def epoch(given: model.Epoch) -> str:
    return epoch_of(given.since, encode_members(listed(given.members))) if given.members else NO_EPOCH


def record(given: model.Record) -> Record:
    winner = None if given.winner is None else member(given.winner)
    generation = number_text(given.generation)
    return Record(generation, given.iteration, epoch(given.epoch), given.committed, given.attention, winner)


def key(given: tuple[Any, ...]) -> str:
    kind = given[0]
    if kind == "register":
        return keys.REGISTER
    if kind == "members":
        return keys.members(epoch(given[1]) if isinstance(given[1], model.Epoch) else str(given[1][0]))
    if kind == "heartbeat":
        return keys.heartbeat(member(given[1]))
    return _KEYS[kind](given[1])


_KEYS = {"incarnation": keys.incarnation, "count": keys.count, "full": keys.full, "arrived": keys.arrived}


def text(kind: str, value: Any) -> str:
    """A value of a key of this kind, as the store holds it."""
    if kind == "register":
        return str(record(value))
    if kind == "members":
        return encode_members(listed(value))
    if value == PROBE:
        return keys.PROBE
    if kind == "count":
        return str(abs(value))  # the model makes it negative when the barrier has let the waiting ranks through
    if kind == "arrived":
        return settled("".join(str(Signature(member(one.member), one.flag)) for one in value))
    return str(value)  # an incarnation, `full`, or the final value of a heartbeat


@lru_cache(maxsize=1 << 12)
def settled(arrived: str) -> str:
    """The signatures in a fixed order, each once. Every reader treats them as a set."""
    return "".join(sorted({f"{one}," for one in arrived.split(",") if one}))


@by_identity
@lru_cache(maxsize=1 << 15)
def contents(store: Store) -> Contents:
    return {key(name): text(name[0], value) for name, value in store.entries}


def normal(found: dict[str, str]) -> Contents:
    """The contents of a real store, in a form that can be compared with `contents`."""
    return {
        name: settled(value) if name.endswith(":arrived") else value
        for name, value in found.items()
        if not name.startswith("heartbeat_")
    }


@by_identity
def issued(action: Action) -> Operation:
    """The operation of an action, as the implementation issues it. The action must have one."""
    assert action.op is not None
    return operation(action.name, action.op)


@lru_cache(maxsize=1 << 15)
def operation(step: str, op: tuple[Any, ...]) -> Operation:
    """The operation as the implementation issues it for this step."""
    name, place, *arguments = op
    kind, target = place[0], key(place)
    match name:
        case "read" if kind == "heartbeat":
            return ReadHeartbeat(step, member(place[1]))
        case "read":
            return Read(step, target)
        case "wait":
            return Wait(step, target)
        case "delete_key":
            return Delete(step, target)
        case "barrier" | "barrier_reply":
            return Barrier("arrive", target, arguments[0])
        case "add":
            return Add(step, target, arguments[0])
        case "set":
            return Set(step, target, text(kind, arguments[0]))
        case "append":
            return Append(step, target, text(kind, arguments))
        case "compare_set":
            expected = "" if arguments[0] == MISSING else text(kind, arguments[0])
            return CompareSet(step, target, expected, text(kind, arguments[1]))
    raise ValueError(f"the model's operation {name!r} is not in the table")


@by_identity
def reply(action: Action) -> object:
    """The reply that the implementation gets when the model gets `action.result`."""
    assert action.op is not None
    name, place, *_ = action.op
    result = action.result
    match name:
        case "wait" | "barrier" | "barrier_reply":
            return result == THERE
        case "read" if place[0] == "heartbeat":
            return result != "beating"
        case "read":
            return None if result == PROBE else text(place[0], result)
        case "compare_set":
            # The expected value may be "". The text then tells a missing key from a failed creation.
            return "" if result == MISSING else text(place[0], result)
        case "add":
            return result
    return None


LAST_WORDS = {"dead": DEAD, "left": LEFT}

_LISTS = keys.members("")
_ASKED_OF = {
    "Add": ("incarnation",),
    "Set": ("members", "full"),
    "Append": ("arrived",),
    "CompareSet": ("register",),
    "Barrier": ("count",),
    "Read": ("register", "members", "arrived", "incarnation"),
    "Wait": ("full",),
}
"""The kinds of keys to which the protocol applies each operation."""
UNLISTED = "nobody recorded the members list"


class Words:
    """Translates recorded text to the model's values.

    Translations are cached, so the same text gives the same value.

    Nonces and generations become numbers in the order of their texts, far from the numbers that the model draws by
    itself. So processes stay distinct, and replace each other as in the recorded run, over any number of store losses.
    """

    def __init__(self) -> None:
        self._epochs: dict[str, model.Epoch] = {"0": model.Epoch(0, ())}
        self._names: dict[model.Epoch, str] = {}
        self._lists: dict[tuple[str, str], model.Members] = {}
        self._signed: dict[str, model.Signature] = {}
        self._signatures: dict[str, model.Signatures] = {}
        self._records: dict[str, model.Record] = {}
        self._members: dict[Member, model.Member] = {}
        self._numbers: dict[str, int] = {}

    def learn_lists(self, lines: Iterable[dict[str, Any]]) -> None:
        """Learn every members list that the lines contain.

        Invalid lines are skipped here. They are reported when the validator reads them.
        """
        for fields in lines:
            with suppress(ValueError, IndexError, CorruptStoreError):
                match fields:
                    case {"t": "decision", "record": str(record), "members": str(text)}:
                        self._learn(record.split(" ")[3], text)
                    case {"o": "Set", "a": [str(key), str(text)]} | {"o": "Read", "a": [str(key)], "r": str(text)}:
                        if key.startswith(_LISTS):
                            self._learn(key.removeprefix(_LISTS), text)

    def _learn(self, name: str, text: str) -> None:
        if name not in self._epochs:
            epoch = model.Epoch(int(name.partition("-")[0]), self.members(name, text))
            self._epochs[name], self._names[epoch] = epoch, name

    def number(self, text: str) -> int:
        """The number that stands for the text of a nonce or a generation."""
        if text not in self._numbers:
            self._numbers[text] = int.from_bytes(text.encode("ascii").ljust(16, b"\0"), "big")
        return self._numbers[text]

    def member(self, member: Member) -> model.Member:
        if member not in self._members:
            self._members[member] = model.Member(member.rank, member.number, self.number(member.nonce))
        return self._members[member]

    def member_of(self, text: str) -> model.Member:
        return self.member(parse_member(text))

    def members(self, epoch: str, text: str) -> model.Members:
        if (epoch, text) not in self._lists:
            listed = (model.Listed(self.member(one), holds) for one, holds in parse_list(epoch, text))
            self._lists[epoch, text] = tuple(listed)
        return self._lists[epoch, text]

    def signatures(self, k: int, text: str) -> model.Signatures:
        if text not in self._signatures:
            *whole, rest = text.split(",")
            if rest:
                parse_signatures(k, text)  # raises
            for each in {*whole} - self._signed.keys():
                ((one, flag),) = parse_signatures(k, f"{each},")
                self._signed[each] = model.Signature(self.member(one), flag)
            self._signatures[text] = tuple(sorted({self._signed[each] for each in whole}))
        return self._signatures[text]

    def epoch(self, name: str) -> model.Epoch:
        if name not in self._epochs:
            raise ValueError(f"{UNLISTED} {name}")
        return self._epochs[name]

    def record(self, text: str) -> model.Record:
        if text not in self._records:
            generation, iteration, epoch, committed, attention, winner = parse_record(text)
            named = None if winner is None else self.member(winner)
            made = model.Record(self.number(generation), iteration, self.epoch(epoch), committed, attention, named)
            self._records[text] = made
        return self._records[text]

    def key(self, text: str) -> tuple[Any, ...]:
        head, _, rest = text.partition(":")
        if text == keys.REGISTER:
            return ("register",)
        if text.startswith(_LISTS):
            return ("members", self.epoch(rest))
        if head == "global_iteration_barrier":
            number, _, what = rest.partition(":")
            if what in ("count", "full", "arrived"):
                return (what, int(number))
        if text.startswith("rank_"):
            return ("incarnation", int(text.split("_")[1]))
        raise ValueError(f"no key of the protocol: {text!r}")

    def value(self, key: tuple[Any, ...], text: str) -> Any:
        match key[0]:
            case "register":
                return self.record(text)
            case "members":
                return self.members(self._names[key[1]], text)
            case "arrived":
                return self.signatures(key[1], text)
        return int(text)

    def operation(self, kind: str, arguments: list[Any], reply: Any) -> tuple[tuple[Any, ...], Any]:
        """The model's operation and reply. Raises ValueError if the protocol has no such key or operation."""
        if kind == "ReadHeartbeat":
            if reply not in (None, True, False):
                raise ValueError(f"the reply must be true, false or null: whether the member is suspected: {reply!r}")
            return ("read", ("heartbeat", self.member(parse_member(arguments[0])))), reply
        key = self.key(arguments[0])
        if key[0] not in _ASKED_OF.get(kind, key[0]):
            raise ValueError(f"the protocol has no {kind} of {arguments[0]!r}")
        if kind in ("Add", "Barrier") and not (type(arguments[1]) is int and isinstance(reply, int | None)):
            raise TypeError(f"{kind} takes and gives numbers")
        match kind:
            case "Add":
                return ("add", key, arguments[1]), reply
            case "Set":
                return ("set", key, self.value(key, arguments[1])), None
            case "Append":
                (signature,) = self.value(key, arguments[1])
                return ("append", key, signature), None
            case "CompareSet":
                expected = MISSING if arguments[1] == "" else self.value(key, arguments[1])
                answer = None if reply is None else MISSING if reply == "" else self.value(key, reply)
                return ("compare_set", key, expected, self.value(key, arguments[2])), answer
            case "Barrier":
                return ("barrier", key, arguments[1]), THERE if reply else None
            case "Read":
                return ("read", key), PROBE if reply is None else self.value(key, reply)
            case "Wait":
                return ("wait", key), THERE if reply else None
        raise ValueError(f"unknown operation {kind!r}")

    def shows_empty(self, step: str, op: tuple[Any, ...], result: Any) -> bool:
        """Whether only an empty store gives this reply, which is the first after a broken connection."""
        return (step == "read_register" and result == PROBE) or (step == "create_register" and result == op[3])
