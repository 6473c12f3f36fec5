"""An index of the replies: which lines read a key, and what each was shown.

Between two deletions a key only goes forward: the register's iteration rises, signatures are added, a barrier fills. So
a write has to wait for the lines that were shown the key without it, and for no others.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from coxless_model.spec.environment import SPARED
from coxless_model.spec.store import PROBE, REGISTER, THERE, Key, Operation, Store
from coxless_model.spec.values import Member, Record
from coxless_traces.recordings.ranks import Item


class Place(NamedTuple):
    """Where a line is, and when its operation began."""

    thread: int
    at: int
    begin: int


class Readers:
    """Built once from the threads of a run.

    Attributes:
        orphaned: The iterations in which a reply shows a write that has no line: a process was killed in it.
        lossy: Whether any reply shows that the store has lost its data.
    """

    def __init__(self, threads: Sequence[Sequence[Item]]) -> None:
        self._shown: dict[Key, dict[Hashable, list[Place]]] = defaultdict(lambda: defaultdict(list))
        self._deletions: dict[Key, list[Place]] = defaultdict(list)
        self._written: Counter[tuple[Key, Hashable]] = Counter()
        self._sizes: dict[Key, int] = {}
        self._sets: dict[int, frozenset[Any]] = {}
        self._numbers: Counter[tuple[Key, int]] = Counter()
        self._generations: set[int] = set()
        self.lossy = False
        for thread, items in enumerate(threads):
            for at, item in enumerate(items):
                self._note(item, Place(thread, at, item.begin))
        self.lossy |= len(self._generations) > 1 or any(times > 1 for times in self._numbers.values())
        self.orphaned = frozenset(self._orphaned())

    def _note(self, item: Item, place: Place) -> None:
        if (doomed := deleted_by(item)) is not None:
            self._deletions[doomed].append(place)
        if item.op is None or item.op[1][0] == "heartbeat" or doomed is not None:
            return
        what, key = item.op[:2]
        self.lossy |= item.name.startswith(("restore", "renew")) or item.emptied
        if what in ("set", "append", "barrier") and item.result != SPARED:
            self._written[key, item.op[2] if what == "append" else THERE] += 1
        if what == "compare_set" and (item.kind == "broken" or item.result == item.op[3]):
            self._written[key, _version(item.op[3])] += 1
        if item.kind != "op" or what in ("set", "append", "barrier"):
            return
        if what == "barrier_reply":
            self._sizes[key] = item.op[2]
        elif what == "add":
            self._numbers[key, item.result] += 1
        shown = self._value_shown(item.op, item.result)
        if key == REGISTER and isinstance(item.result, Record):
            self._generations.add(item.result.generation)
        self._shown[key][shown].append(place)

    def _value_shown(self, op: Operation, reply: Any) -> Hashable:
        """None stands for a missing key, and for a barrier that is not full."""
        if op[1][0] == "arrived":
            return self._sets.setdefault(id(reply), frozenset(() if reply in (PROBE, None) else reply))
        if reply in (PROBE, None) or (op[0] == "compare_set" and reply == op[2]):
            return None
        if op[1][0] == "incarnation":
            return (reply - op[2] if op[0] == "add" else reply) or None
        return _version(reply) if op[1] == REGISTER else THERE

    def _orphaned(self) -> Iterator[int]:
        yield from (k for _, k, _ in self.unwritten_signatures())
        for key, values in self._shown.items():
            if key[0] in ("count", "full") and THERE in values:
                if self._written[key, THERE] < self._sizes.get(key, 1):
                    yield from (key[1], key[1] + (key[0] == "full"))  # who wakes is in the next iteration already
            elif key == REGISTER:
                for value in values:
                    if isinstance(value, tuple) and not self._written[key, value]:
                        yield value[0] - (not value[1])

    def unwritten_signatures(self) -> Iterator[tuple[Place, int, Member]]:
        """Each signature that no line appends: a line that shows it, its iteration, and whose it is."""
        for key, values in self._shown.items():
            signatures: set[Any] = set().union(*values) if key[0] == "arrived" else set()  # type: ignore[arg-type]
            for each in signatures:
                if not self._written[key, each]:
                    yield next(self.showing(("append", key, each))), key[1], each.member

    def of(self, key: Key) -> Iterator[tuple[Hashable, list[Place]]]:
        """Each value that a key has shown, with the lines that show it."""
        return iter(self._shown[key].items() if key in self._shown else ())

    def deletions(self, key: Key) -> Sequence[Place]:
        """The lines that delete a key, or may have."""
        return self._deletions.get(key, ())

    def showing(self, op: Operation) -> Iterator[Place]:
        """The lines that show what this operation writes."""
        if op[0] == "compare_set":
            return self._with(op[1], _version(op[3]))
        if op[0] == "append":
            return _all(places for shown, places in self.of(op[1]) if op[2] in shown)  # type: ignore[operator]
        return _all(places for shown, places in self.of(op[1]) if shown is not None)

    def spoiled_by(self, op: Operation, store: Store) -> Iterator[Place]:
        """The lines that can still get their reply, and can no longer after this write or deletion."""
        what, key = op[:2]
        held = store.get(key)
        if what == "append":
            now = frozenset(held or ())
            sets: Iterable[tuple[Any, list[Place]]] = self.of(key)
            return _all(places for shown, places in sets if op[2] not in shown and now <= shown)
        if what == "delete_key":
            return _all(places for shown, places in self.of(key) if shown and held is not None)
        if what == "barrier":
            return self._with(key, None) if (held or 0) + 1 == op[2] else iter(())
        if what == "set":
            return self._with(key, None) if held is None else iter(())
        return self._with(key, held if what == "add" else _version(held))

    def is_final(self, op: Operation, store: Store) -> bool:
        """Whether the key can never again be as it is before this write."""
        key = op[1]
        once = op[0] == "append" and any(self._written[key, each] == 1 for each in store.get(key, ()))
        return not self.lossy and (once or key == REGISTER)

    def after_deletion(self, op: Operation, store: Store) -> Iterator[Place]:
        """The lines that may need this write to come after a deletion of its key."""
        held = store.get(op[1])
        if op[0] == "append":
            now = frozenset(held or ())
            sets: Iterable[tuple[Any, list[Place]]] = self.of(op[1])
            return _all(places for shown, places in sets if op[2] in shown and not now <= shown)
        return self._with(op[1], None) if op[0] == "set" and held is not None else iter(())

    def _with(self, key: Key, value: Hashable) -> Iterator[Place]:
        return iter(self._shown[key].get(value, ()) if key in self._shown else ())


def deleted_by(item: Item) -> Key | None:
    """The key that a line of a clean-up has deleted, or may have."""
    if item.kind == "forgot":
        return next(iter(item.result), None)
    return item.op[1] if item.kind == "delete" and item.op is not None else None


def _version(record: Any) -> Hashable:
    """A record without its list of members, which takes long to hash."""
    return (
        (record.iteration, record.attention, record.generation, record.winner) if isinstance(record, Record) else None
    )


def _all(groups: Iterable[list[Place]]) -> Iterator[Place]:
    return (place for places in groups for place in places)
