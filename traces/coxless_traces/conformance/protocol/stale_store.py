"""Simulates stale reads from the store in a replay, and describes the damage that they cause.

`Layer` looks at the whole store after each step and remembers all values of each key. When a trace says that a read
is stale, the layer answers instead of the store. The reply is a value that the real store held before, or the one that
it held when this process fell behind.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any

from coxless.protocol import Operation, keys
from coxless.protocol.operations import Read, Wait
from coxless.protocol.values import Flag, Listed, Member, parse_members, parse_record, parse_signatures
from coxless_traces import translation

Value = str | None
"""The value of a key; None if the key is missing."""
NEVER = "it never held that"


class Layer:
    """Simulates stale reads: remembers the store's past values, and which of them each process may still read."""

    def __init__(self) -> None:
        self._held: dict[str, list[Value]] = {}
        self._now: dict[str, str] = {}
        self._kept: list[tuple[object, str, Value]] = []

    def look(self, contents: dict[str, str]) -> None:
        """Add the store's current contents to the history of each key. Called after each step."""
        for key in contents.keys() | self._held.keys():
            values = self._held.setdefault(key, [None])
            if contents.get(key) != values[-1]:
                values.append(contents.get(key))
        self._now = contents

    def fall_behind(self, who: object, key: str) -> Value:
        """Remember the key's current value, so that process `who` can read it even after a change, and return it."""
        value = self._now.get(key)
        self._kept.append((who, key, value))
        return value

    def once(self, operation: Operation, wanted: object) -> object:
        """Simulate a stale read: return the reply `wanted` if an earlier value of the operation's key would give it.

        Otherwise returns `NEVER`, a text that matches no real reply, so that the replay reports a mismatch.
        """
        return _one_of(operation, self._held.get(_key(operation), [None])[:-1], wanted)

    def behind(self, who: object, operation: Operation, wanted: object) -> object:
        """Simulate a read from a lagging store: return the reply `wanted` if process `who` may still see that value.

        It may see the values that the key had whenever the process fell behind. For any other reply the result is
        `NEVER`, a text that makes the replay report a mismatch.
        """
        kept = [value for each, key, value in self._kept if each is who and key == _key(operation)]
        return _one_of(operation, kept, wanted)


def _key(operation: Operation) -> str:
    assert isinstance(operation, Read | Wait)
    return operation.key


def _one_of(operation: Operation, values: Iterable[Value], wanted: object) -> object:
    replies = [_reply(operation, value) for value in values]
    return wanted if wanted in replies else NEVER


def _reply(operation: Operation, value: Value) -> object:
    if isinstance(operation, Wait):
        return value is not None
    return translation.settled(value) if value is not None and operation.step == "read_arrived" else value


# --- The damage


def damage(promise: str, contents: dict[str, str], ranks: list[list[Any]]) -> list[str]:
    """Return messages that describe the evidence of a violated protocol property in a replay's store and ranks.

    `promise` is the property's id, such as "S6", `contents` is the store's data, and `ranks` lists each rank's
    processes. The result is empty for a property that has no such check.
    """
    return list(_SEEN[promise](contents, ranks)) if promise in _SEEN else []


def _two_processes(contents: dict[str, str], ranks: list[list[Any]]) -> Iterator[str]:
    for rank, replicas in enumerate(ranks):
        for older, newer in pairwise(replicas):
            if older.state.me.number > newer.state.me.number:
                counter = contents.get(keys.incarnation(rank))
                yield (
                    f"the first process of rank {rank} is {older.state.me} now, which is newer than its successor "
                    f"{newer.state.me}, and the store's counter is {counter}"
                )


def _false_holders(contents: dict[str, str], ranks: list[list[Any]]) -> Iterator[str]:
    for member, holds in _listed(contents):
        for flag in _flags(contents, member):
            if holds and flag == "j":
                yield f"{member} signed {flag} at the barrier, but the list says that it holds the state"


def _counted(contents: dict[str, str], ranks: list[list[Any]]) -> Iterator[str]:
    members = {replica.state.me for replicas in ranks for replica in replicas if replica.state.is_member}
    record = parse_record(contents[keys.REGISTER])
    for member, _ in _listed(contents):
        for flag in _flags(contents, member):
            if record.committed and member in members and flag != "o":
                yield (
                    f"{member} signed {flag} at the barrier of {record.iteration - 1}, but the register says that its "
                    f"update counts: {record}"
                )


def _overlooked(contents: dict[str, str], ranks: list[list[Any]]) -> Iterator[str]:
    record = parse_record(contents[keys.REGISTER])
    listed = {member for member, _ in _listed(contents)}
    for member, flag in _signatures(contents):
        if flag == "j" and member not in listed:
            yield (
                f"{member} signed at the barrier of {record.iteration - 1} and raised attention, but is not in the "
                f"list of {record.iteration}"
            )


def _left_behind(contents: dict[str, str], ranks: list[list[Any]]) -> Iterator[str]:
    states = [replica.state for replicas in ranks for replica in replicas]
    needed = {parse_record(contents[keys.REGISTER]).epoch, *(state.record.epoch for state in states)}
    needed |= {epoch for state in states for epoch in state.written}
    queued = {key for replicas in ranks for replica in replicas for key in replica.deletions}
    for key in sorted(contents):
        if key.startswith(keys.members("")) and key.removeprefix(keys.members("")) not in needed and key not in queued:
            yield f"no rank will ever delete the key {key}"


def _listed(contents: dict[str, str]) -> tuple[Listed, ...]:
    epoch = parse_record(contents[keys.REGISTER]).epoch
    return parse_members(epoch, contents[keys.members(epoch)])


def _signatures(contents: dict[str, str]) -> Iterator[tuple[Member, Flag]]:
    closed = parse_record(contents[keys.REGISTER]).iteration - 1
    for signature in parse_signatures(closed, contents.get(keys.arrived(closed), "")):
        yield signature.member, signature.flag


def _flags(contents: dict[str, str], member: Member) -> Iterator[Flag]:
    return (flag for signer, flag in _signatures(contents) if signer == member)


_SEEN = {"S6": _two_processes, "S7": _false_holders, "S8": _counted, "L2": _overlooked, "L3": _left_behind}
VISIBLE = tuple(_SEEN)
"""The properties whose violation `damage` shows."""
