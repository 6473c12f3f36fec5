"""Models stale reads: outdated answers that a read or a wait may get although the store has changed.

Writes are never stale. The store orders every compare_set (successful or not), add, set, append, barrier count and
deletion. Stale reads come in two strengths, each with its own budget:

- *any* (`stale_reads`): an answer that the store had at any earlier time. The store remembers the earlier values of
  each key (`Store.past`) while some of this budget is left.
- *session-monotonic* (`monotonic_stale_reads`): an answer that the store had at an earlier time, but not before the
  last reply to this process. The model takes two steps for it. At `fall_behind` the present value of a key is kept
  for one process, as if the server that answers it received no more updates. The process may read this value until it
  has a newer reply.

The `set` and `append` of a process count as replies, because a store with stale reads confirms them. (If they did not
count, L3 would be violated: tests/model/spec/test_stale_reads.py.) These do not count as replies: a lost message, the
count of a barrier that is not complete, a wait whose patience ran out, and a deletion, which the library sends over
another connection. Every store guarantees at least this much, so what holds here holds there.
"""

from collections.abc import Iterator
from functools import lru_cache

from coxless_model.spec.process import Process, Setting
from coxless_model.spec.recovery import disconnected
from coxless_model.spec.step_table import moves
from coxless_model.spec.store import (
    BLOCKING,
    REPLYLESS,
    SILENT_WHEN_LOST,
    Kept,
    Key,
    Operation,
    Past,
    Store,
    Value,
    execute,
)
from coxless_model.spec.values import Perm, rename, rename_key


def remembering(before: Store, after: Store, key: Key) -> Store:
    """Return the store `after` with the value that `key` had in `before` added to its history, for later stale reads.

    The history lists each old value once, oldest first. Nothing is added if the key has not changed.
    """
    was = before.get(key)
    if was == after.get(key):
        return after
    known = dict(after.past)
    values = known.get(key, ())
    if was in values:
        return after
    known[key] = (*values, was)
    return after._replace(past=tuple(sorted(known.items(), key=lambda entry: entry[0])))


def once_held(store: Store, key: Key) -> tuple[Value, ...]:
    """Return the earlier values of a key, with None for a time when it was missing."""
    return next((values for known, values in store.past if known == key), ())


def told(operation: Operation, value: Value) -> Value:
    """Return the reply that a read or a wait gets if its key holds `value`."""
    if operation[1][0] == "heartbeat":
        return value
    return execute(Store(0, () if value is None else ((operation[1], value),)), operation)[1]


def shows_nothing(operation: Operation, reply: Value) -> bool:
    """Return whether this reply gives no proof that the process has seen the store's current data.

    That holds for a wait that timed out, a barrier that is not yet complete, and a deletion.
    """
    return (reply is None and operation[0] not in REPLYLESS) or operation[0] == "delete_key"


@lru_cache(maxsize=1 << 16)
def yet_to_read(setting: Setting, rank: int, p: Process, instance: int, losing: bool) -> tuple[Key, ...]:
    """Return the keys that process `p` may read before its next up-to-date reply, so that those reads may be stale.

    `instance` is how often the store's server has restarted, and `losing` says whether replies may be lost.
    """
    found: dict[Key, None] = {}
    known, waiting = {p}, [p]
    while waiting:
        q = waiting.pop()
        for key, after in _going_on(setting, rank, q, instance, losing):
            if key is not None:
                found[key] = None
            if after is not None and after not in known:
                known.add(after)
                waiting.append(after)
    return tuple(found)


def _going_on(
    setting: Setting, rank: int, p: Process, instance: int, losing: bool
) -> Iterator[tuple[Key | None, Process | None]]:
    """Yield what process `p` can do next without getting an up-to-date reply from the store.

    That is (key, None) for a key that it may read, and (None, state) for a state that it may reach. `instance` is how
    often the store's server has restarted, and `losing` says whether replies may be lost.
    """
    for move in moves(setting, rank, p):
        name, key = move.op[0], move.op[1]
        if name in SILENT_WHEN_LOST:
            yield key, None
            for kept in p.kept:
                if kept.key == key:
                    yield None, move.then(told(move.op, kept.value))
        lost = losing or p.conn != instance
        if name in BLOCKING or name == "barrier" or (name in REPLYLESS and lost):
            yield None, move.then(None)
        elif name == "delete_key":
            yield None, move.then(True)
        if lost:
            yield None, disconnected(setting, p, move, instance)


def renamed_past(past: Past, perm: Perm) -> Past:
    entries = ((rename_key(key, perm), tuple(rename(value, perm) for value in values)) for key, values in past)
    return tuple(sorted(entries, key=lambda entry: entry[0]))


def renamed_kept(kept: tuple[Kept, ...], perm: Perm) -> tuple[Kept, ...]:
    return tuple(Kept(rename_key(each.key, perm), rename(each.value, perm), each.instance) for each in kept)
