"""Checks the store's contract: some order of all operations on a key has to explain every reply.

In that order an operation that had ended comes before one that began later (linearizability). Each key is
checked alone, so a fault does not depend on what the crew did.

What nobody can have recorded counts in the store's favour: the last operation of a process, a deletion in
flight, whatever a process without a recording did, and a loss that no supervisor could see.
Nothing is claimed of heartbeats, of which only the conclusion is recorded, nor of a wait that ends without success.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator

from coxless.protocol import keys
from coxless.protocol.values import epoch_start
from coxless_traces.recordings.ranks import FOREVER
from coxless_traces.store_check.fault import Fault
from coxless_traces.store_check.keys import Key, arrived, counts, incarnations, members, signs
from coxless_traces.store_check.operations import Cut, History, Operation, by_key
from coxless_traces.store_check.register import Register


def check(history: History) -> list[Fault]:
    """Find the replies that no order explains, at most one for each key."""
    grouped = by_key(history.operations)
    register = Register(history, grouped.pop(keys.REGISTER, []))
    faults = [] if register.fault is None else [register.fault]
    if faults and history.losses is None:
        return faults  # the register would have told when the store lost its data
    losses = sorted(register.losses if history.losses is None else history.losses)
    passed = _Passed(history)
    whole = history.whole and register.created
    for key, operations in grouped.items():
        cuts = [*_within(losses, operations), *_deletions(operations), *passed.deletions(key)]
        one = Key(operations, cuts, history, whole)
        found = _judged(key, one, passed)
        if found is not None:
            faults.append(found)
    return faults


def _judged(name: str, key: Key, passed: _Passed) -> Fault | None:
    iteration = keys.iteration_of_barrier(name)
    if iteration is not None:
        match name.rpartition(":")[2]:
            case "arrived":
                return arrived(key, iteration)
            case "full":
                return signs(key, passed.proposals[iteration + 1])
            case "count":
                return counts(key, iteration)
    if name.startswith(keys.members("")):
        return members(key)
    return incarnations(key) if name.startswith("rank_") else None


def _within(losses: list[Cut], operations: list[Operation]) -> Iterator[Cut]:
    """The losses that may have come between two of the operations."""
    last = max(one.end if one.end < FOREVER else one.begin for one in operations)
    return (cut for cut in losses if cut.begin <= last and cut.end >= operations[0].begin)


def _deletions(operations: list[Operation]) -> Iterator[Cut]:
    return (Cut(one.begin, one.end, one.sure) for one in operations if one.what == "delete")


class _Passed:
    """From when on a killed process may have deleted a key without recording it.

    No process deletes a key before the register has moved past it.
    """

    def __init__(self, history: History) -> None:
        self.proposals: dict[int, list[Operation]] = defaultdict(list)
        """For each iteration: the operations that may have moved the register there."""
        proposed: dict[int, dict[str, int]] = defaultdict(dict)
        for one in history.operations:
            if one.what != "compare_set" or one.key != keys.REGISTER or (one.sure and one.reply != one.given[1]):
                continue
            iteration, epoch = _named(one.given[1])
            if iteration >= 0:
                self.proposals[iteration].append(one)
                proposed[iteration][epoch] = min(one.begin, proposed[iteration].get(epoch, FOREVER))
        self._iterations = sorted(proposed)
        self._since: list[list[tuple[int, str]]] = []
        """For each of these iterations: when this or a later one was first proposed, with the epoch, and when
        with another epoch."""
        earliest: dict[str, int] = {}
        for iteration in reversed(self._iterations):
            for epoch, begin in proposed[iteration].items():
                earliest[epoch] = min(begin, earliest.get(epoch, FOREVER))
            earliest = dict(sorted(earliest.items(), key=lambda one: one[1])[:2])
            self._since.append([(begin, epoch) for epoch, begin in earliest.items()])
        self._since.reverse()

    def deletions(self, key: str) -> Iterator[Cut]:
        iteration = keys.iteration_of_barrier(key)
        if iteration is not None:
            since = self._at(iteration + 2, "")
        elif key.startswith(keys.members("")):
            epoch = key.removeprefix(keys.members(""))
            since = self._at(epoch_start(epoch), epoch) if epoch.partition("-")[0].isdecimal() else 0
        else:
            return
        if since < FOREVER:
            yield Cut(since, FOREVER, sure=False)

    def _at(self, iteration: int, epoch: str) -> int:
        at = bisect_left(self._iterations, iteration)
        return (
            FOREVER
            if at == len(self._since)
            else min((b for b, name in self._since[at] if name != epoch), default=FOREVER)
        )


def _named(record: str) -> tuple[int, str]:
    """The iteration and the epoch that a record names; -1 if the text is no record."""
    words = record.split(" ")
    return (int(words[2]), words[3]) if len(words) == 7 and words[2].isdecimal() else (-1, "")
