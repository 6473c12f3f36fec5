"""The random search: seeded walks, for depths that an exhaustive search does not reach.

`coxless check --simulate` and `coxless fuzz` are its two presets. A walk proves nothing, and its counterexample is not
the shortest one. Most steps come from the cache of the exhaustive search (`make bench-model` measures their rate).
"""

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from coxless_model.checker.interning import Steps
from coxless_model.checker.mapping import TooMany
from coxless_model.checker.results import NO_LIMITS, Counterexample, Limits, Progress, Result, Trace, Verdict
from coxless_model.checker.search import LimitReached, Search
from coxless_model.checker.step_cache import IDLE, CachedSteps, CacheNode
from coxless_model.checker.system import Action, State, System

REMEMBERED = 1_000_000
"""States whose properties need not be checked again; forgotten when there are more."""


class Preset(NamedTuple):
    """How a random search chooses its steps, and what it looks for besides violated invariants."""

    fault_rates: tuple[float, ...]
    """Each walk draws one as its chance of a fault in a step. If there is none, all steps are equally likely."""
    stutters: bool
    """Whether it takes steps that change nothing in the model, such as a poll."""
    whole_verdict: bool
    """Whether it also looks for deadlocks and for the model's situations, as an exhaustive search does."""


SIMULATE = Preset(fault_rates=(), stutters=False, whole_verdict=True)
FUZZ = Preset(fault_rates=(0.02, 0.1, 0.5), stutters=True, whole_verdict=False)
"""Low rates keep some faults for late in a walk. A library in lockstep has to take the stuttering steps too."""


class _Move(NamedTuple):
    action: Action
    fault: bool
    difference: tuple[int, int]


class _Cache(Search):
    """The step cache and the property checks of a search, with the action of each cached step."""

    def __init__(self, system: System, preset: Preset, properties: Iterable[str] | None) -> None:
        super().__init__(system, properties=properties)
        self.moves: dict[CachedSteps, tuple[_Move, ...]] = {}
        self.checked: set[int] = set()
        self._stutters = preset.stutters
        if not preset.whole_verdict:
            self.deadlock, self.missing = False, {}

    def on_learned(self, known: CachedSteps, key: int, rank: int, steps: Steps) -> None:
        super().on_learned(known, key, rank, steps)
        self.moves[known] = tuple(
            _Move(action, self.system.fair(action) is None, (onto, own))
            for action, onto, own in zip(steps.actions, steps.onto_shared, steps.onto_local, strict=True)
            if onto or own or self._stutters
        )

    def enabled(self, key: int) -> tuple[_Move, ...]:
        """Return the steps of a state, and note a deadlock in it."""
        moves: tuple[_Move, ...] = ()
        lively, code = False, self.packed.codes[key >> self.packed.shift]
        for cache, place, mask, branches in self.all_caches:
            known: Any = branches[key >> place & mask]
            while type(known) is CacheNode:  # `CacheNode.find`, inlined: this is the innermost loop
                known = known.known.get(code & known.mask)
            if (known := known or self.learn(cache, key)) is not IDLE:
                known.uses += 1
                lively = lively or known.lively
                moves += self.moves[known]
        if not lively:
            self.note_stuck(key)
        return moves


class RandomSearch:
    """Random walks from the initial state, which check the properties after each step.

    Attributes:
        states: How many different states were checked.
        steps: How many steps all walks have taken.
        depth: The number of steps of the longest walk.
    """

    def __init__(
        self, system: System, preset: Preset, *, seed: int, length: int, properties: Sequence[str] | None = None
    ) -> None:
        """`length` is the most steps of a walk, and `properties` are the ids of those to check (default: all)."""
        self._system, self._preset, self._length, self._properties = system, preset, length, properties
        self._random = random.Random(seed)
        self.states = self.steps = self.depth = 0
        self.forget()

    def forget(self) -> None:
        """Empty the cache, which grows with each new state. Later walks stay the same. Call it between two walks."""
        self.cache = _Cache(self._system, self._preset, self._properties)
        self._keys, self._actions = [self.cache.packed.initial], list[Action]()

    @property
    def state(self) -> State:
        """The last state of the latest walk."""
        return self.cache.packed.unpack(self._keys[-1])

    def counterexamples(self) -> tuple[Counterexample, ...]:
        """The latest walk, once for each property that its last state violates."""
        if not self.cache.found:
            return ()
        trace = Trace(tuple(map(self.cache.packed.unpack, self._keys)), tuple(self._actions))
        return tuple(Counterexample(name, wrong, trace) for name, (_, wrong) in self.cache.found.items())

    def walk(self, limits: Limits = NO_LIMITS, allowed: Callable[[Action], bool] | None = None) -> Iterator[Action]:
        """Take one walk, and yield each action after it is taken. A violation ends the walk.

        Args:
            limits: Only the time limit is checked here.
            allowed: Returns whether the walk may take this action next. Default: any enabled one.

        Raises:
            LimitReached: The time is over.
            TooMany: The cache has no number left for a new value.
        """
        cache, key = self.cache, self.cache.packed.initial
        keys, actions = self._keys, self._actions = [key], list[Action]()
        rate = self._random.choice(self._preset.fault_rates) if self._preset.fault_rates else None
        checked, found, chance = cache.checked, cache.found, self._random.random
        while True:
            if key not in checked:
                self._check(key, limits)
            moves = () if found else cache.enabled(key)
            if allowed is not None:
                moves = tuple(move for move in moves if allowed(move.action))
            if found or not moves or len(actions) >= self._length:
                self.depth = max(self.depth, len(actions))
                return
            move = moves[int(chance() * len(moves))] if rate is None else self._weighted(moves, rate)
            key = cache.after(key, move.difference)
            keys.append(key)
            actions.append(move.action)
            self.steps += 1
            yield move.action

    def _check(self, key: int, limits: Limits) -> None:
        cache = self.cache
        cache.check_time(limits)
        if len(cache.checked) >= REMEMBERED:
            cache.checked.clear()
        cache.checked.add(key)
        self.states += 1
        cache.check([key])

    def _weighted(self, moves: Sequence[_Move], rate: float) -> _Move:
        """Choose fault or no fault, then a rank, then its step. So a rank with many steps gets no extra turns."""
        faults, usual = [move for move in moves if move.fault], [move for move in moves if not move.fault]
        chosen = faults if faults and (not usual or self._random.random() < rate) else usual
        rank = self._random.choice(sorted({move.action.rank for move in chosen}))
        return self._random.choice([move for move in chosen if move.action.rank == rank])


def simulate(
    system: System,
    *,
    seed: int,
    walks: int,
    length: int = 1000,
    limits: Limits = NO_LIMITS,
    properties: Iterable[str] | None = None,
    on_progress: Callable[[Progress], None] | None = None,
) -> Result:
    """Take `walks` random walks of at most `length` steps, with the preset SIMULATE. Stop at the first violation.

    In the result, `states` counts the different states whose properties were checked, and `transitions` the steps
    taken.
    """
    wanted = None if properties is None else tuple(properties)
    search = RandomSearch(system, SIMULATE, seed=seed, length=length, properties=wanted)
    reason = f"{walks} random walks prove nothing"
    try:
        for _ in range(walks):
            search.cache.check_limits(limits, on_progress, 0)
            for _ in search.walk(limits):
                pass
            if search.cache.found:
                break
    except (LimitReached, TooMany) as limit:
        reason = str(limit)
    found = search.counterexamples()
    search.cache.found.clear()  # `result` would look for their traces in the tree of an exhaustive search
    return search.cache.result(reason)._replace(
        verdict=Verdict.VIOLATED if found else Verdict.UNDETERMINED,
        counterexamples=found,
        states=search.states,
        transitions=search.steps,
        depth=search.depth,
    )
