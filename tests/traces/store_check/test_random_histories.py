"""Random histories of a correct store are explained. With one stale reply in them they are not.

A reply is stale if an acknowledged write had replaced the value: that write had ended before the operation
began, the key was not deleted or lost in between, and the value was not written again. In each history one
stale reply is tried for each kind of operation and key, and has to be named.
"""

from collections import defaultdict
from collections.abc import Iterator
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coxless.protocol import keys
from coxless_traces.recordings.ranks import FOREVER
from coxless_traces.store_check.history import check
from coxless_traces.store_check.operations import Cut, History, Operation, Process
from tests.fuzz.reach import reached, reaches

RANKS = 3
MEMBERS = tuple(f"{rank}.1-{rank + 10:x}" for rank in range(RANKS))
ARRIVED, LIST = keys.arrived(1000), keys.members("1-0123456789ab")
GENESIS = "c1 ab 0 0 0 1 -"


class Store:
    """A dict with several concurrent clients. Each operation takes effect at once, between its begin and its end."""

    def __init__(self, chance: Random, losses: bool) -> None:
        self.chance = chance
        self.values: dict[str, str] = {}
        self.operations: list[Operation] = []
        self.losses: list[Cut] = []
        self.now = 0
        self._free = [0] * RANKS
        self._known = [""] * RANKS
        self._may_be_lost = losses
        self._lost = False

    def act(self) -> None:
        rank = self.chance.randrange(RANKS)
        self.now = max(self.now, self._free[rank]) + 2
        if self._may_be_lost and self.chance.random() < 0.03:
            self._lose()
            return
        what = self.chance.choice(
            ("propose", "raise", "register", "append", "arrived", "add", "counter", "write", "list", "delete")
        )
        self._lost, before = self.chance.random() < 0.1, dict(self.values)
        getattr(self, f"_{what}")(rank)
        if self._lost and self.chance.random() < 0.5:
            self.values = before

    def _lose(self) -> None:
        """The store loses its data while no operation is in progress. Each rank reads the register first after that."""
        self.now = max(self.now, *self._free) + 10
        self.values.clear()
        self.losses.append(Cut(self.now, self.now + 1, sure=True, loss=True))
        self._free, self.now, self._lost = [self.now + 5] * RANKS, self.now + 10, False
        self._register(0)
        self._free = [self._free[0]] * RANKS

    def _did(self, rank: int, what: str, key: str, *given: object, reply: object = None) -> None:
        """The operation takes effect now. Or its reply is lost, and perhaps the operation too."""
        begin = self._free[rank] + self.chance.randrange(self.now - self._free[rank])
        end = self.now + 1 + self.chance.randrange(40)
        self._free[rank] = end + 1
        times = (begin, FOREVER, False) if self._lost else (begin, end, True)
        line = len(self.operations) + 1
        self.operations.append(
            Operation(f"rank{rank}", line, rank, what, key, given, None if self._lost else reply, *times)
        )

    def _propose(self, rank: int) -> None:
        known = self._known[rank]
        if not known or not self.values.get(keys.REGISTER):
            self._change(rank, "", known or GENESIS)
            return
        words = known.split(" ")
        self._change(rank, known, f"c1 ab {int(words[2]) + 1} 1-0123456789ab 1 0 {MEMBERS[rank]}")

    def _raise(self, rank: int) -> None:
        words = self._known[rank].split(" ")
        if len(words) == 7 and words[5] == "0":
            self._change(rank, " ".join(words), " ".join((*words[:5], "1", words[6])))

    def _change(self, rank: int, expected: str, desired: str) -> None:
        held = self.values.get(keys.REGISTER, "")
        if held == expected:
            held = self.values[keys.REGISTER] = desired
        self._known[rank] = held or self._known[rank]
        self._did(rank, "compare_set", keys.REGISTER, expected, desired, reply=held or expected)

    def _register(self, rank: int) -> None:
        self._known[rank] = self.values.get(keys.REGISTER, self._known[rank])
        self._did(rank, "read", keys.REGISTER, reply=self.values.get(keys.REGISTER))

    def _append(self, rank: int) -> None:
        token = f"{MEMBERS[rank]}.{self.chance.choice('of')},"
        self.values[ARRIVED] = self.values.get(ARRIVED, "") + token
        self._did(rank, "append", ARRIVED, token)

    def _arrived(self, rank: int) -> None:
        self._did(rank, "read", ARRIVED, reply=self.values.get(ARRIVED))

    def _delete(self, rank: int) -> None:
        if self.chance.random() < 0.2:
            key = self.chance.choice((ARRIVED, LIST))
            self.values.pop(key, None)
            self._did(rank, "delete", key)

    def _add(self, rank: int) -> None:
        key, amount = keys.incarnation(0), self.chance.choice((1, 1, 3))
        value = int(self.values.get(key, "0")) + amount
        self.values[key] = str(value)
        self._did(rank, "add", key, amount, reply=value)

    def _counter(self, rank: int) -> None:
        self._did(rank, "read", keys.incarnation(0), reply=self.values.get(keys.incarnation(0)))

    def _write(self, rank: int) -> None:
        self.values[LIST] = "0.1-a.h,"
        self._did(rank, "set", LIST, "0.1-a.h,")

    def _list(self, rank: int) -> None:
        self._did(rank, "read", LIST, reply=self.values.get(LIST))


def drawn(seed: int, length: int, losses: bool) -> History:
    store = Store(Random(seed), losses)
    for _ in range(length):
        store.act()
    processes = tuple(Process(rank, f"{rank + 10:x}", FOREVER) for rank in range(RANKS))
    return History(tuple(store.operations), processes, tuple(store.losses))


def from_the_past(history: History) -> Iterator[tuple[Operation, Operation]]:
    """Each operation that can get a stale reply, and that reply."""
    for one in history.operations:
        begun = [other for other in history.operations if other.key == one.key and other.begin <= one.end]
        deletions = [other for other in begun if other.what == "delete"]
        if not one.sure or any(not other.sure or other.end >= one.begin for other in deletions):
            continue
        since = max((other.end for other in deletions), default=-1)
        before = [other for other in begun if other.sure and since < other.begin and other.end < one.begin]
        for reply in _past(one, before):
            yield one, one._replace(reply=reply)


def _past(one: Operation, before: list[Operation]) -> Iterator[object]:
    """The reply that it would have got before the last of these writes."""
    if one.key == keys.REGISTER:
        won = [other for other in before if other.what == "compare_set" and other.reply == other.given[1] != GENESIS]
        if won and (one.what == "read" or one.reply not in one.given):
            yield won[-1].given[0]
    elif one.key == keys.incarnation(0):
        yield from (other.reply - (one.what == "read") for other in before[-1:] if other.what == "add")
    elif one.key == LIST and one.what == "read":
        yield from (None for other in before[-1:] if other.what == "set")
    elif one.key == ARRIVED and one.what == "read":
        appended = [other.given[0] for other in before if other.what == "append"]
        for token in appended[-1:]:
            *kept, _ = one.reply.split(token)[: appended.count(token) + 1]
            yield token.join(kept) or None


@pytest.mark.slow
@reaches(
    *(
        f"{what}, {how}"
        for what in ("read", "set", "append", "add", "compare_set")
        for how in ("answered", "reply lost")
    ),
    *("delete, answered", "delete, reply lost", "a loss of the store", "over 50 operations"),
)
@settings(deadline=None, max_examples=150)
@given(st.integers(0, 2**32), st.integers(5, 150), st.booleans())
def test_what_a_dict_replies_is_explained(seed: int, length: int, losses: bool) -> None:
    history = drawn(seed, length, losses)
    assert check(history) == []
    assert check(history._replace(losses=None)) == [], "nobody watched the store"
    reached(*{f"{one.what}, {'answered' if one.sure else 'reply lost'}" for one in history.operations})
    reached(history.losses and "a loss of the store", len(history.operations) > 50 and "over 50 operations")


@pytest.mark.slow
@reaches(
    *(f"read of {key}" for key in (keys.REGISTER, keys.incarnation(0), ARRIVED, LIST)),
    *(f"compare_set of {keys.REGISTER}", f"add of {keys.incarnation(0)}"),
)
@settings(deadline=None, max_examples=150)
@given(st.integers(0, 2**32), st.integers(5, 100), st.integers(0))
def test_a_reply_from_the_past_is_named(seed: int, length: int, which: int) -> None:
    history = drawn(seed, length, losses=False)
    kinds = defaultdict(list)
    for right, wrong in sorted(from_the_past(history)):
        kinds[f"{wrong.what} of {wrong.key}"].append((right, wrong))
    for kind, stale in kinds.items():
        right, wrong = stale[which % len(stale)]
        found = check(history._replace(operations=tuple(wrong if one is right else one for one in history.operations)))
        assert [(one.key, one.line) for one in found] == [(wrong.key, wrong.line)], (right, wrong, found)
        reached(kind)
