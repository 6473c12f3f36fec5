"""Checks the store's replies about every key but the register.

These are lists that grow by appending, counters, barriers, lists of members, and flags that are set once. Two
kinds of replies are faults. One contradicts a write that was acknowledged before. The other shows a write
that began too late, or that nobody issued. If the key may have been deleted or lost between two operations,
one says nothing about the other.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from coxless.errors import CorruptStoreError
from coxless.protocol.values import parse_signatures
from coxless_traces.recordings.ranks import FOREVER
from coxless_traces.store_check.fault import Fault, did, fault, told
from coxless_traces.store_check.operations import Cut, History, Operation

_NEVER = Cut(-1, -1, sure=False)


class Key(NamedTuple):
    """What happened to one key."""

    operations: list[Operation]
    """In the order in which they began."""
    cuts: list[Cut]
    """When it was, or may have been, deleted or lost."""
    history: History
    whole: bool
    """Whether every process that may have written the key has a recording."""

    def may_be_cut(self, begin: int, end: int) -> bool:
        return any(cut.begin <= end and cut.end >= begin for cut in self.cuts)

    def cut_before(self, one: Operation) -> Cut:
        """The last cut that surely ended before this operation began. What was written before that cut is gone."""
        return max((cut for cut in self.cuts if cut.sure and cut.end < one.begin), default=_NEVER)

    def periods(self, ones: Sequence[Operation]) -> list[list[Operation]]:
        """The operations in groups: within a group the key cannot have been cut."""
        found: dict[int, list[Operation]] = defaultdict(list)
        begins = sorted(cut.begin for cut in self.cuts)
        ends = sorted(cut.end for cut in self.cuts)
        for one in ones:
            passed = bisect_left(ends, one.begin)  # so many had come to their end
            if bisect_right(begins, one.end) == passed:
                found[passed].append(one)
        return list(found.values())


def arrived(key: Key, iteration: int) -> Fault | None:
    """A list that grows.

    It holds what was appended and acknowledged, and nothing that was not appended. Nothing in it ever
    changes.
    """
    appends = [one for one in key.operations if one.what == "append"]
    reads = [one for one in key.operations if one.what == "read" and one.sure]
    by_token: dict[str, list[Operation]] = defaultdict(list)
    for one in appends:
        by_token[one.given[0]].append(one)
    ended = sorted((one for one in appends if one.sure), key=lambda one: one.end)
    for read in reads:
        shown = Counter(tokens(read.reply))
        since = key.cut_before(read).begin
        for token, times in shown.items():
            may = [one for one in by_token[token] if one.begin <= read.end]
            fresh = [one for one in may if one.end >= since]
            if len(fresh) < times and _nobody_wrote(key, iteration, token, read, times - len(fresh)):
                ago = "from before it was deleted or lost" if len(may) >= times else "which nobody had appended by then"
                return fault(read, f"of {token!r}, {ago}", may[-1] if may else None)
        due: Counter[str] = Counter()
        for one in ended:
            if one.end >= read.begin:
                break
            if not key.may_be_cut(one.begin, read.end):
                due[one.given[0]] += 1
                if shown[one.given[0]] < due[one.given[0]]:
                    return fault(
                        read,
                        f"{read.reply!r}, without {one.given[0]!r}, which had been appended before: {did(one)}",
                        one,
                    )
    for period in key.periods(reads):
        if (found := _grows(period)) is not None or (found := _in_order(period, by_token)) is not None:
            return found
    return None


def tokens(text: str | None) -> list[str]:
    return [part + "," for part in (text or "").split(",")[:-1]]


def _nobody_wrote(key: Key, iteration: int, token: str, read: Operation, missing: int) -> bool:
    """Whether no process can have appended this without a line.

    A process with a recording may have appended its own signature once. One without a recording may have
    appended anything.
    """
    try:
        ((member, _),) = parse_signatures(iteration, token)
    except CorruptStoreError, ValueError:
        return False
    of_it = [one for one in key.history.processes if (one.rank, one.nonce) == (member.rank, member.nonce)]
    return bool(of_it) and sum(one.since <= read.end for one in of_it) < missing


def _grows(reads: list[Operation]) -> Fault | None:
    """Each value continues the shorter ones, and is no shorter than one that was read before."""
    by_length = sorted(reads, key=lambda one: len(one.reply or ""))
    for one, longer in pairwise(by_length):
        if not (longer.reply or "").startswith(one.reply or ""):
            return fault(
                longer, f"{longer.reply!r}, which does not go on from what was read: {told(one)} {one.reply!r}", one
            )
    stale = _after(reads, reads, lambda one: len(one.reply or ""))
    for one, before in stale:
        if len(one.reply or "") < len(before.reply or ""):
            return fault(one, f"{one.reply!r}, although more was there before: {told(before)} {before.reply!r}", before)
    return None


def _in_order(reads: list[Operation], by_token: dict[str, list[Operation]]) -> Fault | None:
    """An entry that was acknowledged before another one was appended comes before it in the list."""
    longest = max(reads, key=lambda one: len(one.reply or ""))
    latest: Operation | None = None
    for token in tokens(longest.reply):
        if len(by_token[token]) != 1:
            continue
        (one,) = by_token[token]
        if latest is not None and one.end < latest.begin:
            return fault(
                longest,
                f"{longest.reply!r}, with {latest.given[0]!r} before {token!r}, which was there first: {did(one)}",
                one,
            )
        if latest is None or one.begin > latest.begin:
            latest = one
    return None


def incarnations(key: Key) -> Fault | None:
    """A counter that only grows.

    How far it may have grown is not checked: a process that was killed before its first line has counted,
    too.
    """
    for period in key.periods([one for one in key.operations if one.sure and one.what in ("add", "read")]):
        adds = [one for one in period if one.what == "add"]
        for one, before in _after(period, period, _count):
            lowest = _count(before) + (one.given[0] if one.what == "add" else 0)
            if _count(one) < lowest:
                return fault(
                    one, f"{one.reply!r}, although it was further before: {told(before)} {before.reply!r}", before
                )
        adds.sort(key=_count)
        for one, more in pairwise(adds):
            if _count(more) - more.given[0] < _count(one):
                return fault(
                    more, f"{more.reply!r}, although it had added {more.given[0]}: {told(one)} {one.reply!r}", one
                )
    return None


def _count(one: Operation) -> int:
    try:
        return int(one.reply or 0)
    except ValueError:
        return 0


def members(key: Key) -> Fault | None:
    """A list of members. Its key names its content, so the list is either missing or complete."""
    sets = [one for one in key.operations if one.what == "set"]
    reads = [one for one in key.operations if one.what == "read" and one.sure]
    present = [one for one in sets if one.sure] + [one for one in reads if one.reply is not None]
    absent = [one for one in reads if one.reply is None]
    for one, before in _after(absent, present, lambda one: one.begin):
        if not key.may_be_cut(before.begin, one.end):
            return fault(one, f"that it is missing, although it was there before: {did(before)}", before)
    return _from_before_a_cut(key, [one for one in reads if one.reply is not None], sets)


def signs(key: Key, proposals: Sequence[Operation]) -> Fault | None:
    """A flag that is set once, perhaps together with the register.

    A wait that ends without it says nothing: the caller's patience ran out.
    """
    woken = [one for one in key.operations if one.what == "wait" and one.reply is True]
    sets = [*(one for one in key.operations if one.what == "set"), *proposals]
    if not woken:
        return None
    if (found := _from_before_a_cut(key, woken, sets)) is not None or not key.whole:
        return found
    first = min((one.begin for one in sets), default=FOREVER)
    unrecorded = min((one.since for one in key.history.processes), default=FOREVER)
    one = min(woken, key=lambda one: one.end)
    if one.end < min(first, unrecorded):
        return fault(one, "that it is there, and nobody had set it by then")
    return None


def counts(key: Key, iteration: int) -> Fault | None:
    """A barrier: whoever is let through arrived as one of enough ranks.

    A rank that is not let through says nothing: its patience may have run out before the reply arrived.
    """
    if not key.whole:
        return None
    calls = [one for one in key.operations if one.what == "barrier"]
    begins = [one.begin for one in calls]
    unrecorded = sorted(one.since for one in key.history.processes if one.stands_at == iteration)
    for one in calls:
        if not one.sure or one.reply is not True:
            continue
        since = key.cut_before(one).begin
        come = bisect_right(begins, one.end)
        if since >= 0:
            come = sum(other.end >= since for other in calls[:come])
        come += bisect_right(unrecorded, one.end)
        if come < one.given[0]:
            return fault(one, f"that all {one.given[0]} had come, and {come} had")
    return None


def _from_before_a_cut(key: Key, shown: list[Operation], sets: Sequence[Operation]) -> Fault | None:
    """A value that was deleted or lost, and was not set again, cannot be shown."""
    if not any(cut.sure for cut in key.cuts):
        return None
    for one in shown:
        end = one.end
        cut = key.cut_before(one)
        before = [other for other in sets if other.begin <= one.end]
        unrecorded = any((not cut.loss or one.since >= cut.begin) and one.since <= end for one in key.history.processes)
        if before and cut.sure and not unrecorded and all(other.end < cut.begin for other in before):
            return fault(
                one,
                f"that it is there, although it had been deleted or lost since it was set: {did(before[-1])}",
                before[-1],
            )
    return None


def _after(
    ones: Sequence[Operation], others: Sequence[Operation], how_far: Callable[[Operation], int]
) -> Iterator[tuple[Operation, Operation]]:
    """Each operation, with the furthest of the others that had ended before it began."""
    ended = sorted(others, key=lambda other: other.end)
    at, furthest = 0, None
    for one in sorted(ones, key=lambda one: one.begin):
        while at < len(ended) and ended[at].end < one.begin:
            if furthest is None or how_far(ended[at]) > how_far(furthest):
                furthest = ended[at]
            at += 1
        if furthest is not None:
            yield one, furthest
