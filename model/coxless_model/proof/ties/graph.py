"""Within bounds: the invariant in the states that the model reaches, and the proof's steps in its transitions."""

import random
from collections import deque
from collections.abc import Hashable, Iterator
from functools import lru_cache

from coxless_model.checker.system import Action, describe, successors
from coxless_model.proof.concrete import Seen, actor, concrete, first, follow, tables, universe
from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.scripts import read_by
from coxless_model.proof.ties.conformance import admitted
from coxless_model.spec.environment import Hardened

Transition = tuple[Seen, Action, Seen]
LENGTH = 150
"""The most steps of a walk: a rank that waits for others that are gone would walk in a circle."""
CALM = 0.8
"""How often a walk takes a step that is no fault."""
EXHAUSTED = 50
"""After so many walks in a row without a new transition, there are hardly any left."""


def all_transitions(system: Hardened) -> Iterator[Transition]:
    """Each transition once, breadth first. A state has the history of the first run that reaches it."""
    waiting, known = deque([first(system)]), {system.initial()}
    while waiting:
        seen = waiting.popleft()
        for action, state in successors(system, seen.state):
            after = follow(seen, action, state)
            yield seen, action, after
            if state not in known:
                known.add(state)
                waiting.append(after)


def walked_transitions(system: Hardened, seed: int) -> Iterator[Transition]:
    """The new transitions of random walks from the initial state. Faults are rare, and so come late."""
    chance, known, in_vain = random.Random(seed), set(), 0
    while in_vain < EXHAUSTED:
        seen, in_vain = first(system), in_vain + 1
        for _ in range(LENGTH):
            options = list(successors(system, seen.state))
            if not options:
                break
            calm = [option for option in options if system.fair(option[0]) is not None]
            action, after = chance.choice(calm if calm and chance.random() < CALM else options)
            following = follow(seen, action, after)
            if (seen.state, action) not in known:
                known.add((seen.state, action))
                in_vain = 0
                yield seen, action, following
            seen = following


class Comparison:
    """Holds transitions against the proof. Many are the same to the proof, so it keeps what it has found right."""

    def __init__(self, system: Hardened) -> None:
        self._system = system
        self._numbers: dict[Hashable, int] = {}
        self._right: set[Hashable] = set()
        self._fields = lru_cache(maxsize=64)(self._interned)

    def wrong(self, before: Seen, action: Action, after: Seen) -> str:
        """What the proof has against the transition, or against the state after it; empty if nothing."""
        old, new = (self._number(tuple(self._fields(each).values())) for each in (before, after))
        if new not in self._right and (broken := self._broken(after)):
            return f"`{broken}` of the invariant does not hold after {describe(action)}"
        self._right.add(new)
        behind = before if before.looks else None  # what the store may show is in no field
        step = (old, action, actor(before.state, action), behind, new)
        if step not in self._right:
            if admitted(self._system, before, action, after) is None:
                return f"no steps of the proof do what the model does in {describe(action)}"
            self._right.add(step)
        return ""

    def _number(self, value: Hashable) -> int:
        return self._numbers.setdefault(value, len(self._numbers))

    def _interned(self, seen: Seen) -> dict[str, int]:
        return {name: self._number(frozenset(table.items())) for name, table in tables(self._system, seen).items()}

    def _broken(self, seen: Seen) -> str:
        found, fields = tables(self._system, seen), self._fields(seen)
        around = universe(self._system, found)
        s = concrete(self._system, found, around)
        for name, conjunct in CONJUNCTS.items():
            read = (name, around.members, around.numbers, *map(fields.get, read_by(name)))
            if read not in self._right:
                if not conjunct.holds(s):
                    return name
                self._right.add(read)
        return ""
