"""The model of the store: an immutable mapping with the operations of torch's TCPStore and their special cases.

Keys and values are small tuples, numbers and strings instead of text, so that the checker can compare and rename
them. `key_text` gives the key as it is written in the real store. The operations behave as in TCPStore:

- `compare_set` on an existing key stores `desired` if the value is `expected`, and returns the value that the key
  then has. On a missing key it creates the key if `expected` is empty. Otherwise it stores nothing and *returns
  `expected`*.
- `read` is `compare_set(key, PROBE, PROBE)`. It returns the value of an existing key and PROBE for a missing one, and
  never changes anything.
- `set` and `append` have no reply. `add` returns the sum. `delete_key` returns whether the key existed.
- `barrier(key, n)` is one command of TCPStore. The model takes two steps for it, since other ranks go on meanwhile.
  `barrier` counts the caller. It returns "there" if n callers have been counted, and None (the caller is blocked)
  otherwise. `barrier_reply` is the end of the blocked call. A barrier can be used once. A caller stays counted even
  if it crashes.
- Any `compare_set` on the key of a barrier releases the callers that are blocked there. In TCPStore, later callers
  are blocked again. The model releases them as well, which allows more runs than the real store if more than two are
  counted. From then on the model keeps the count as a negative number. No step of the protocol does this.
- `wait` returns "there" for an existing key. For a missing key it has no reply (None here: the caller goes on
  waiting).

One abstraction: appended values are kept as a sorted tuple without repetitions, since every reader uses them as a
set.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

PROBE = "PROBE"
"""A value that no key ever holds. A `read` returns it for a missing key."""
MISSING = ""
"""The expected value with which compare_set creates a key."""
THERE = "there"

Key = tuple[Any, ...]
Value = Any
Operation = tuple[Any, ...]

REGISTER: Key = ("register",)

Past = tuple[tuple[Key, tuple[Value, ...]], ...]


class Kept(NamedTuple):
    """An outdated value of a key, which the store may still return to one process as a stale read."""

    key: Key
    value: Value
    """None if the key was missing. For a heartbeat key, the status that a read would have returned."""
    instance: int
    """The store instance that held the value."""


class Store(NamedTuple):
    """An immutable snapshot of the keys and values in the modelled TCPStore."""

    instance: int
    """How often the server has restarted. A client of an earlier instance finds its connection broken."""
    entries: tuple[tuple[Key, Value], ...]
    """The (key, value) pairs, sorted by key."""
    past: Past = ()
    """The earlier values of each key (None: it was missing). Kept only while stale reads may happen."""

    def get(self, key: Key, default: Value = None) -> Value:
        for present, value in self.entries:
            if present == key:
                return value
        return default

    @property
    def keys(self) -> tuple[Key, ...]:
        return tuple(key for key, _ in self.entries)

    def put(self, key: Key, value: Value) -> Store:
        entries = [entry for entry in self.entries if entry[0] != key]
        entries.append((key, value))
        entries.sort(key=lambda entry: entry[0])
        return Store(self.instance, tuple(entries), self.past)

    def drop(self, key: Key) -> Store:
        return Store(self.instance, tuple(entry for entry in self.entries if entry[0] != key), self.past)


EMPTY = Store(instance=0, entries=())


def lost(store: Store) -> Store:
    """Return the store after a restart of its server: it is empty, and all connections are broken."""
    return Store(store.instance + 1, ())


def execute(store: Store, operation: Operation) -> tuple[Store, Value]:
    """Apply an operation, given as (name, key, *arguments), and return the new store and the reply."""
    name, key, *arguments = operation
    return OPERATIONS[name](store, key, *arguments)


def _add(store: Store, key: Key, amount: int) -> tuple[Store, Value]:
    total = store.get(key, 0) + amount
    return store.put(key, total), total


def _set(store: Store, key: Key, value: Value) -> tuple[Store, Value]:
    return store.put(key, value), None


def _append(store: Store, key: Key, value: Value) -> tuple[Store, Value]:
    return store.put(key, tuple(sorted({*store.get(key, ()), value}))), None


def _compare_set(store: Store, key: Key, expected: Value, desired: Value) -> tuple[Store, Value]:
    found = store.get(key)
    if key[0] == "count" and found is not None:
        return store.put(key, -abs(found)), abs(found)
    if found is None:
        return (store.put(key, desired), desired) if expected == MISSING else (store, expected)
    return (store.put(key, desired), desired) if found == expected else (store, found)


def _read(store: Store, key: Key) -> tuple[Store, Value]:
    return store, store.get(key, PROBE)


def _wait(store: Store, key: Key) -> tuple[Store, Value]:
    return store, THERE if store.get(key) is not None else None


def _barrier(store: Store, key: Key, size: int) -> tuple[Store, Value]:
    found = store.get(key, 0)
    count = abs(found) + 1
    return store.put(key, -count if found < 0 else count), THERE if count >= size else None


def _barrier_reply(store: Store, key: Key, size: int) -> tuple[Store, Value]:
    count = store.get(key, 0)
    return store, THERE if count < 0 or count >= size else None


def _delete_key(store: Store, key: Key) -> tuple[Store, Value]:
    return store.drop(key), store.get(key) is not None


OPERATIONS: dict[str, Callable[..., tuple[Store, Value]]] = {
    "add": _add,
    "set": _set,
    "append": _append,
    "compare_set": _compare_set,
    "read": _read,
    "wait": _wait,
    "barrier": _barrier,
    "barrier_reply": _barrier_reply,
    "delete_key": _delete_key,
}
REPLYLESS = ("set", "append")
"""The operations without a reply. They seem to succeed on a dead connection, until an operation with a reply fails."""
BLOCKING = ("wait", "barrier_reply")
"""The operations that block until their condition holds or the wait times out."""
SILENT_WHEN_LOST = ("read", "wait", "barrier_reply")
"""The operations that change nothing, so that a lost request and a lost reply have the same effect."""

TEXTS: dict[str, Callable[..., str]] = {
    # The hardened protocol.
    "register": lambda: "global_iteration_counter",
    "incarnation": lambda rank: f"rank_{rank}_incarnation",
    "members": lambda epoch: f"global_iteration_members:{epoch_text(epoch)}",
    "count": lambda k: f"global_iteration_barrier:{k}:count",
    "full": lambda k: f"global_iteration_barrier:{k}:full",
    "arrived": lambda k: f"global_iteration_barrier:{k}:arrived",
    "heartbeat": lambda member: f"heartbeat_{member_text(member)}",
    # The naive one, whose keys carry neither iteration nor incarnation. Stored traces have these names.
    "counter": lambda: "global_iteration_counter",
    "ready": lambda: "global_iteration_ready",
    "drawn_heartbeat": lambda rank: f"heartbeat_{rank}",
    "last_iteration": lambda rank: f"rank_{rank}_last_iteration",
    "drawn_arrived": lambda: "global_iteration_barrier:arrived",
    "consensus": lambda: "global_iteration_barrier:consensus",
}


def key_text(key: Key) -> str:
    """Convert a store key from the model's tuple form to the string that the real store and the docs use."""
    return TEXTS[key[0]](*key[1:])


def member_text(member: tuple[int, int, int]) -> str:
    """Format a process's identity, (rank, incarnation number, random nonce), as `rank.number-nonce`."""
    rank, number, nonce = member
    return f"{rank}.{number}-{nonce}"


def epoch_text(epoch: tuple[Any, ...]) -> str:
    """Format a membership list (`epoch`) as its first iteration and its members, for use in a store key's name.

    `*` follows each member that lacks the model state. The library's real keys have a hash in place of the members.
    """
    since, *listed = epoch
    if not listed:
        return str(since)
    return f"{since}-{','.join(member_text(member) + ('' if holds else '*') for member, holds in listed[0])}"
