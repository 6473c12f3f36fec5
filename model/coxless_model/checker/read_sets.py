"""Finds out what a predicate reads of a state, so that its result can be reused where that is the same.

Predicates (invariants, situations) are pure functions of immutable states. If a predicate returns without reading any
local part, its result is the same in every state with the same shared part. The read set is observed, so nobody can
declare it wrongly.

`ViewCache` is for invariants that declare a view, and evaluates them once for each value of the view.
"""

from collections.abc import Hashable, Iterator
from typing import Any

from coxless_model.checker.interning import Packed
from coxless_model.checker.step_cache import CacheNode
from coxless_model.checker.system import Invariant, State, Views


class TrackedState(State):
    """A state that notes whose local parts are read."""

    ranks_read: set[int]

    @classmethod
    def of(cls, state: State) -> TrackedState:
        tracked = cls(*state)
        tracked.ranks_read = set()
        return tracked

    def _read_all(self) -> None:
        self.ranks_read.update(range(len(tuple.__getitem__(self, 1))))

    @property
    def ranks(self) -> Any:
        return _TrackedRanks(tuple.__getitem__(self, 1), self.ranks_read)

    def __iter__(self) -> Iterator[Any]:
        self._read_all()
        return tuple.__iter__(self)

    def __getitem__(self, place: Any) -> Any:
        self._read_all()
        return tuple.__getitem__(self, place)

    def __eq__(self, other: object) -> bool:
        self._read_all()
        return tuple.__eq__(self, other)

    def __hash__(self) -> int:
        self._read_all()
        return tuple.__hash__(self)


class _TrackedRanks:
    """The local parts. Any access other than by the number of a rank counts as reading all of them."""

    def __init__(self, ranks: tuple[Any, ...], ranks_read: set[int]) -> None:
        self._ranks = ranks
        self._read = ranks_read

    def _all(self) -> tuple[Any, ...]:
        self._read.update(range(len(self._ranks)))
        return self._ranks

    def __getitem__(self, place: Any) -> Any:
        if isinstance(place, int):
            self._read.add(place % len(self._ranks))
            return self._ranks[place]
        return self._all()[place]

    def __len__(self) -> int:
        return len(self._ranks)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._all())

    def __contains__(self, item: object) -> bool:
        return item in self._all()

    def __eq__(self, other: object) -> bool:
        return self._all() == (other._all() if isinstance(other, _TrackedRanks) else other)

    def __hash__(self) -> int:
        return hash(self._all())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._all(), name)


class ViewCache:
    """The invariants with the same views. The view of a state is one integer."""

    def __init__(self, packed: Packed, views: Views, invariants: tuple[Invariant, ...]) -> None:
        self.invariants = invariants
        self.views = views
        self._packed = packed
        self._numbers: dict[Hashable, int] = {}
        self.caches: tuple[tuple[int, list[int]], ...] = tuple((place, []) for place in packed.places)
        """For each rank, what each local part adds to the view of the state."""
        self.clean: set[int] = set()
        """The views that have been asked."""
        self._shared = CacheNode()

    def of_shared(self, code: int) -> int:
        """What a shared part adds to the view of the state, or -1 if no invariant needs to be evaluated."""
        found: int | None = self._shared.find(code)
        if found is None:
            shared, reads = self._packed.collapse.tracked(code)
            view = self.views.shared(shared)
            found = -1 if view is None else self._numbers.setdefault(view, len(self._numbers)) << self._packed.shift
            self._shared.add(code, self._packed.collapse.read_masks(reads), found)
        return found

    def update_locals(self) -> None:
        """Compute the views of new local parts."""
        for local in self._packed.locals[len(self.caches[0][1]) :]:
            view = self.views.local(local)
            number = self._numbers.setdefault(view, len(self._numbers))
            for place, views in self.caches:
                views.append(number << place)


class ReadTracker:
    """A state together with the record of what has been read of it."""

    def __init__(self, packed: Packed, key: int) -> None:
        shared, self._reads = packed.collapse.tracked(packed.codes[key >> packed.shift])
        self._parts = packed.collapse
        self.state = TrackedState.of(State(shared, packed.local_parts(key)))

    def forget(self) -> None:
        self._reads.forget()
        self.state.ranks_read.clear()

    @property
    def ranks(self) -> set[int]:
        return self.state.ranks_read

    @property
    def mask(self) -> int:
        """The bits of the shared part that were read."""
        return sum(self._parts.read_masks(self._reads))
