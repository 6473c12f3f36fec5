"""The reads and writes in one pass of a loop, and which of them carry state into the next pass."""

from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

type Frames = Mapping[int, Mapping[str, Any]]
"""The local variables of the running functions, by the id of their frames."""
type Conditions = frozenset[tuple[str, bool]]
"""The text of each test that holds or fails at some point of the body."""
type Key = tuple[Hashable, Hashable]
"""An owner, and a name or an index in it."""
CONTENT = object()
"""The name for what an object holds: a generator's state, an array's numbers, or the items of a container."""


class Place(NamedTuple):
    """A variable, an attribute, an item, or the content of an object."""

    key: Key
    label: str
    """How the script would name it at the loop, such as "args.steps"."""
    mark: Callable[[Frames], object]
    """Gives something that stays equal while the place has the same value."""


class Access(NamedTuple):
    """A read or a write of a place."""

    place: Place
    line: str
    conditions: Conditions


class Accesses:
    """Follows one pass, in the order of its statements."""

    def __init__(self) -> None:
        self.conditions: Conditions = frozenset()
        self.reads: dict[Key, Access] = {}
        """The first read of each place that may get the value from before this pass."""
        self.writes: dict[Key, list[Access]] = {}
        self._assigned: dict[Key, list[Conditions]] = {}
        self._doubtful: dict[Key, Access] = {}

    @contextmanager
    def under(self, conditions: Conditions) -> Iterator[None]:
        """Add conditions for a part of the body."""
        before = self.conditions
        self.conditions |= conditions
        try:
            yield
        finally:
            self.conditions = before

    def is_assigned(self, key: Key) -> bool:
        """Return whether this pass is sure to have assigned a place by now."""
        return any(each <= self.conditions for each in self._assigned.get(key, ()))

    def may_be_assigned(self, key: Key) -> bool:
        """Return whether some way through the pass assigns a place before this point."""
        return key in self._assigned

    def assigned_in(self, owner: Hashable) -> list[Hashable]:
        """Return the names in an owner that this pass is sure to have assigned by now."""
        return [key[1] for key in self._assigned if key[0] == owner and self.is_assigned(key)]

    def assign(self, key: Key) -> None:
        """Note that a place loses its earlier value."""
        if not self.is_assigned(key):
            self._assigned.setdefault(key, []).append(self.conditions)

    def join(self, branches: list[Conditions]) -> None:
        """Take as assigned what each of these branches has assigned. One of them is sure to have run."""
        for key, known in self._assigned.items():
            if branches and all(any(each <= self.conditions | branch for each in known) for branch in branches):
                self.assign(key)

    def read(self, place: Place, line: str, *, is_new: bool = False) -> None:
        """Note a read. `is_new` means that the place has no value before the loop."""
        if self.is_assigned(place.key):
            return
        access, known = Access(place, line, self.conditions), self._assigned.get(place.key, [])
        # One test may imply another, as `step % 100 == 0` does `step % 10 == 0`. If not, a restart raises NameError.
        is_doubtful = is_new and known and not any(self.conditions <= each for each in known)
        (self._doubtful if is_doubtful else self.reads).setdefault(place.key, access)

    def write(self, place: Place, line: str) -> None:
        """Note a change."""
        self.writes.setdefault(place.key, []).append(Access(place, line, self.conditions))
        if place.key in self._doubtful:
            self.reads.setdefault(place.key, self._doubtful[place.key])

    def restore(self, key: Key) -> None:
        """Note that a place gets back the value from before the pass, which undoes the changes that lead here."""
        self.writes[key] = [each for each in self.writes.get(key, ()) if not self.conditions <= each.conditions]

    def carried(self) -> list[Access]:
        """Return the first change of each place that is also read."""
        return [writes[0] for key, writes in self.writes.items() if writes and key in self.reads]
