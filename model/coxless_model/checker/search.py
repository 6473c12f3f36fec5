"""Exhaustive breadth-first search with shortest counterexamples.

Every reachable state is visited once, in order of its distance from the initial one, so the first state found to break
a property is one of the nearest. A state is one integer (interning.py), and the only thing kept for it is an entry in a
dictionary that maps it to its parent: the parent's integer exists anyway, so a parent costs eight bytes. Which action
led there is not stored. It is found again, by asking the specification, for the few states of a counterexample.

A search that comes to a limit has not shown anything, unless it found a violation before: its verdict is UNDETERMINED.
"""

import gc
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from coxless_model.checker.interning import Packed, Steps
from coxless_model.checker.mapping import TooMany
from coxless_model.checker.memory import resident
from coxless_model.checker.read_sets import ReadTracker, TrackedState, ViewCache
from coxless_model.checker.results import NO_LIMITS, Counterexample, Limits, Progress, Result, Trace, Verdict
from coxless_model.checker.step_cache import IDLE, NOTHING, CachedSteps, CacheNode, StepCache
from coxless_model.checker.symmetry import Symmetry
from coxless_model.checker.system import Action, Invariant, Situation, System, expected_actions, step_kinds

CHUNK = 4096
"""States between two checks of the limits."""
SLICE = 32
"""States between two checks of the time. A chunk takes seconds where a state has many steps, or costly properties."""
DEADLOCK = "deadlock"


def explore(
    system: System,
    *,
    limits: Limits = NO_LIMITS,
    symmetry: bool = False,
    properties: Iterable[str] | None = None,
    invariants: Iterable[Invariant] | None = None,
    every_property: bool = False,
    on_progress: Callable[[Progress], None] | None = None,
) -> Result:
    """Visit every reachable state, nearest first.

    Args:
        system: The system to search.
        limits: A search that reaches a limit ends with the verdict UNDETERMINED, unless it has found a violation.
        symmetry: Treat states that differ only in the names of the ranks as one.
        properties: The ids of the invariants to check, "deadlock" among them. Default: all.
        invariants: Invariants to check in place of those of the system.
        every_property: Continue after the first violation, until each property has a shortest counterexample.
        on_progress: Called at regular intervals.

    Raises:
        NotSymmetric: With `symmetry`, if the system does not treat its ranks alike.
    """
    return Search(system, symmetry, properties, every_property, invariants).run(limits, on_progress)


def goal_of(system: System, found: Counterexample) -> Counterexample:
    """A deadlock breaks a goal: the counterexample by the name of that goal. Any other one stays as it is."""
    if found.property != DEADLOCK:
        return found
    last = found.trace.states[-1]
    goal = next(goal for goal in system.goals if not goal.reached(last) and not goal.excused(last))
    return found._replace(property=goal.id, wrong=f"deadlock: {found.wrong}")


SharedKnown = tuple[
    tuple[Invariant, ...], tuple[tuple[set[int], tuple[tuple[int, list[int]], ...], int, ViewCache], ...]
]
"""The invariants to ask in each state with the shared part; and how to put together what the others see of it."""


class LimitReached(Exception):
    """The search has come to one of its limits."""


class Search:
    def __init__(
        self,
        system: System,
        symmetry: bool = False,
        properties: Iterable[str] | None = None,
        every_property: bool = False,
        invariants: Iterable[Invariant] | None = None,
    ) -> None:
        wanted = None if properties is None else frozenset(properties)
        self.system = system
        self.started = time.monotonic()
        self.memory_before = resident()
        self.packed = Packed(system)
        self.canonical = Symmetry(self.packed).canonical if symmetry else None
        kinds = step_kinds(system)
        self.caches = (
            *(
                StepCache(rank, kind, place, self.packed.local_mask)
                for rank, place in enumerate(self.packed.places)
                for kind in kinds
            ),
            StepCache(self.packed.ranks, system.local_steps, 0, 0),
        )
        asked = system.invariants if invariants is None else tuple(invariants)
        asked = tuple(each for each in asked if wanted is None or each.id in wanted)
        self.asked = asked
        self.invariants = tuple(each for each in asked if each.views is None)
        seen = dict.fromkeys(each.views for each in asked if each.views is not None)
        self.view_caches = tuple(
            ViewCache(self.packed, views, tuple(each for each in asked if each.views == views)) for views in seen
        )
        self.deadlock = bool(system.goals) and invariants is None and (wanted is None or DEADLOCK in wanted)
        self.every_property = every_property
        # For each shared number: the invariants that have to be asked in each state, as they look at local parts; and
        # its views.
        self.shared_known: dict[int, SharedKnown] = {}
        self.alike: dict[tuple[tuple[int, ...], tuple[Invariant, ...]], SharedKnown] = {}
        self.missing = {each.name: each for each in system.situations}
        self.met: dict[str, tuple[int, Action]] = {}
        """For each situation that was met, a nearest state and the action that leads to it."""
        # The same few names and differences over and over: kept once.
        self.names: dict[tuple[str, ...], tuple[str, ...]] = {}
        self.pairs: dict[tuple[int, int], tuple[int, int]] = {}
        self.several: dict[tuple[tuple[int, int], ...], tuple[tuple[int, int], ...]] = {}
        self.parents: dict[int, int] = {self.packed.initial: -1}
        self.found: dict[str, tuple[int, str]] = {}
        self.stuck = 0
        self.depth = 0
        self._make_room()
        self.all_caches = tuple(cache.unpacked for cache in self.caches)

    def run(self, limits: Limits, on_progress: Callable[[Progress], None] | None) -> Result:
        layer = [self.packed.initial]
        reason = ""
        # Millions of integers make no reference cycles; looking for some costs a third of the time.
        collecting = gc.isenabled()
        gc.disable()
        try:
            self.check(layer)
            while layer and not self._finished():
                layer = self._expand(layer, limits, on_progress)
                self.depth += bool(layer)
        except (LimitReached, TooMany) as limit:
            reason = str(limit)
        finally:
            if collecting:
                gc.enable()
        return self.result(reason)

    def _finished(self) -> bool:
        if not self.every_property:
            return bool(self.found)
        return bool(self.asked) and len(self.found) == len(self.asked) + self.deadlock

    def _expand(self, layer: list[int], limits: Limits, on_progress: Callable[[Progress], None] | None) -> list[int]:
        following: list[int] = []
        for start in range(0, len(layer), CHUNK):
            self.check_limits(limits, on_progress, len(layer) - start)
            fresh: list[int] = []
            for keys in self._in_time(layer[start : start + CHUNK], limits):
                self._expand_chunk(keys, fresh)
            for keys in self._in_time(fresh, limits):
                self.check(keys)
            following += fresh
            if self._finished():
                break
        return following

    def _in_time(self, keys: list[int], limits: Limits) -> Iterator[list[int]]:
        """Yield the states in slices, and check the time before each."""
        for start in range(0, len(keys), SLICE):
            self.check_time(limits)
            yield keys[start : start + SLICE]

    def _expand_chunk(self, chunk: list[int], fresh: list[int]) -> None:
        """The innermost loop. It asks the specification only for combinations that are not in the cache."""
        parents, caches, canonical, learn = self.parents, self.all_caches, self.canonical, self.learn
        packed = self.packed
        shift, codes, numbers, new_number = packed.shift, packed.codes, packed.numbers, packed.number_of_code
        for key in chunk:
            lively = False
            number = key >> shift
            code = codes[number]
            for cache, place, mask, branches in caches:
                branch = branches[key >> place & mask]
                known = branch.known.get(code & branch.mask)
                while type(known) is CacheNode:
                    known = known.known.get(code & known.mask)
                if known is IDLE:
                    continue
                if known is None:
                    known = learn(cache, key)
                known.uses += 1
                if known.lively:
                    lively = True
                if known.asks:
                    self._ask(known, key)
                for onto, difference in known.differences:
                    after = key + difference
                    if onto:
                        then = code + onto
                        other = numbers.get(then)
                        if other is None:
                            other = new_number(then)
                        after += (other - number) << shift
                    if after not in parents:
                        if canonical is not None:
                            after = canonical(after)
                            if after in parents:
                                continue
                        parents[after] = key
                        fresh.append(after)
            if not lively:
                self.note_stuck(key)

    def after(self, key: int, difference: tuple[int, int]) -> int:
        """The state that a step leads to."""
        packed = self.packed
        number = key >> packed.shift
        other = packed.number_of_code(packed.codes[number] + difference[0])
        return key + difference[1] + ((other - number) << packed.shift)

    def learn(self, cache: StepCache, key: int) -> CachedSteps:
        """Ask the specification for the enabled steps of an actor, and store them."""
        system, rank, packed = self.system, cache.actor, self.packed
        own, code = key >> cache.place & cache.mask, packed.codes[key >> packed.shift]
        steps = packed.ask(rank, code, own, cache.kind)
        names = tuple(action.name for action in steps.actions)
        lively = any(system.fair(action) is not None for action in steps.actions)
        together = zip(steps.onto_shared, steps.onto_local, strict=True)
        differences = tuple(self.pairs.setdefault(pair, pair) for pair in together if pair != (0, 0))
        differences = self.several.setdefault(differences, differences)
        known = CachedSteps(differences, self.names.setdefault(names, names), lively) if names else IDLE
        cache.learned(own).add(code, steps.read_masks, known)
        self._make_room()
        self.on_learned(known, key, rank, steps)
        return known

    def on_learned(self, known: CachedSteps, key: int, rank: int, steps: Steps) -> None:
        """Look for situations in the steps that were just cached. A subclass may keep more of them."""
        if self.missing:
            self._look_for_situations(known, key, rank, steps)

    def _make_room(self) -> None:
        new = len(self.packed.locals) - len(self.caches[0].known)
        if new:
            for cache in self.caches:
                cache.known += [NOTHING] * new

    def _look_for_situations(self, known: CachedSteps, key: int, rank: int, steps: Steps) -> None:
        # The steps are the same in all states where the components that they read are the same.
        before = ReadTracker(self.packed, key)
        for action, *difference in zip(steps.actions, steps.onto_shared, steps.onto_local, strict=True):
            onto, own = difference
            after = ReadTracker(self.packed, self.after(key, (onto, own)))
            for situation in tuple(self.missing.values()):
                before.forget()
                after.forget()
                if situation.holds(before.state, action, after.state):
                    self._meet(situation, key, action)
                elif not before.ranks | after.ranks <= {rank} or (before.mask | after.mask) & ~steps.mask:
                    known.asks += ((situation, action, (onto, own)),)

    def _ask(self, known: CachedSteps, key: int) -> None:
        known.asks = tuple(ask for ask in known.asks if ask[0].name in self.missing)
        for situation, action, difference in known.asks:
            if situation.holds(self.packed.unpack(key), action, self.packed.unpack(self.after(key, difference))):
                self._meet(situation, key, action)

    def _meet(self, situation: Situation, key: int, action: Action) -> None:
        if self.missing.pop(situation.name, None) is not None:
            self.met[situation.name] = key, action

    def check(self, fresh: list[int]) -> None:
        """Check the invariants in new states, once for each combination of what they read."""
        shift, mask, shared_known = self.packed.shift, self.packed.local_mask, self.shared_known
        for each in self.view_caches:
            each.update_locals()
        for key in fresh:
            known = shared_known.get(key >> shift)
            if known is None:
                known = shared_known[key >> shift] = self._check_shared(key)
            invariants, view_caches = known
            if invariants:
                self._ask_invariants(invariants, key)
            for clean, caches, view, each in view_caches:
                for place, views in caches:
                    view += views[key >> place & mask]
                if view not in clean:
                    clean.add(view)
                    self._ask_invariants(each.invariants, key)

    def _ask_invariants(self, invariants: tuple[Invariant, ...], key: int) -> None:
        state = self.packed.unpack(key)
        for invariant in invariants:
            wrong = invariant.check(state)
            if wrong is not None:
                self.found.setdefault(invariant.id, (key, wrong))

    def _check_shared(self, key: int) -> SharedKnown:
        """Check the invariants that read only the shared part, once for each shared part.

        Returns the invariants that also read local parts, and the views of the shared part.
        """
        to_ask: list[Invariant] = []
        for invariant in self.invariants:
            state = TrackedState.of(self.packed.unpack(key))
            wrong = invariant.check(state)
            if state.ranks_read:
                to_ask.append(invariant)
            elif wrong is not None:
                self.found.setdefault(invariant.id, (key, wrong))
        code = self.packed.codes[key >> self.packed.shift]
        views = tuple([each.of_shared(code) for each in self.view_caches])
        known = self.alike.get((views, tuple(to_ask)))
        if known is None:
            together = zip(self.view_caches, views, strict=True)
            known = tuple(to_ask), tuple((each.clean, each.caches, view, each) for each, view in together if view >= 0)
            self.alike[views, known[0]] = known
        return known

    def note_stuck(self, key: int) -> None:
        self.stuck += 1
        if self.deadlock and DEADLOCK not in self.found:
            state = self.packed.unpack(key)
            for goal in self.system.goals:
                if not goal.reached(state) and not goal.excused(state):
                    self.found[DEADLOCK] = (
                        key,
                        f"nothing is promised to happen any more, and {goal.id} has not come about",
                    )
                    return

    def check_time(self, limits: Limits) -> None:
        if limits.seconds is not None and time.monotonic() - self.started >= limits.seconds:
            raise LimitReached(f"came to the limit of {limits.seconds:g} s")

    def check_limits(self, limits: Limits, on_progress: Callable[[Progress], None] | None, waiting: int) -> None:
        if limits.states is not None and len(self.parents) >= limits.states:
            raise LimitReached(f"came to the limit of {limits.states} states")
        self.check_time(limits)
        if limits.memory is None and on_progress is None:
            return
        memory = resident()
        if limits.memory is not None and memory >= limits.memory:
            raise LimitReached(f"came to the limit of {limits.memory >> 20} MiB")
        if on_progress is not None:
            on_progress(Progress(len(self.parents), self.depth, waiting, time.monotonic() - self.started, memory))

    def memory(self) -> int:
        """Resident bytes that were added since the search began."""
        return max(resident() - self.memory_before, 0)

    def result(self, reason: str) -> Result:
        seconds = time.monotonic() - self.started
        memory = self.memory()
        taken: Counter[str] = Counter()
        for known in (known for cache in self.caches for branch in cache.known for known in branch.answers()):
            for name in known.names:
                taken[name] += known.uses
        if self.found:
            verdict, reason = Verdict.VIOLATED, reason if self.every_property else ""
        else:
            verdict = Verdict.UNDETERMINED if reason else Verdict.HOLDS
        return Result(
            system=self.system.name,
            verdict=verdict,
            reason=reason,
            states=len(self.parents),
            transitions=sum(taken.values()),
            depth=self.depth,
            seconds=seconds,
            memory=memory,
            taken=dict(sorted(taken.items())),
            never_taken=tuple(name for name in expected_actions(self.system) if not taken.get(name)),
            reached={each.name: each.name not in self.missing for each in self.system.situations},
            stuck=self.stuck,
            counterexamples=tuple(self._counterexample(name, *found) for name, found in self.found.items()),
        )

    def _counterexample(self, name: str, key: int, wrong: str) -> Counterexample:
        # With symmetry `wrong` is about the state that stands for all renamings, and may name another rank.
        run = self.trace(key)
        told = (each.check(run.states[-1]) for each in self.asked if each.id == name)
        return Counterexample(name, next(filter(None, told), wrong), run)

    def trace(self, key: int) -> Trace:
        keys = [key]
        while (key := self.parents[key]) >= 0:
            keys.append(key)
        return concrete_run(self.packed, keys[::-1], self.canonical)


def concrete_run(packed: Packed, keys: list[int], canonical: Callable[[int], int] | None = None) -> Trace:
    """The run through the given states, or with `canonical` through states that differ from them by renaming."""
    key = keys[0]
    states, actions = [packed.unpack(key)], []
    for wanted in keys[1:]:
        action, key = _step_to(packed, key, wanted, canonical)
        states.append(packed.unpack(key))
        actions.append(action)
    return Trace(tuple(states), tuple(actions))


def _step_to(packed: Packed, key: int, wanted: int, canonical: Callable[[int], int] | None) -> tuple[Action, int]:
    for action, after in packed.successors(key):
        if after == wanted or (canonical is not None and canonical(after) == wanted):
            return action, after
    # It was there when the search asked for it.
    raise RuntimeError(f"{packed.system.name}: a step cannot be repeated; does it depend on the order of a set?")
