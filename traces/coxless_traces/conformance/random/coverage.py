"""Coverage of the random runs so far: the actions, situations and pairs that have occurred.

A *pair* is a step of one process, and what another process is about to do meanwhile. Many faults need such a pair: a
rank writes while another one is about to write, too. There are far fewer pairs than states. So it is the pairs that
tell whether longer runs still show something new.
"""

import time
from collections import Counter, deque

from coxless_model.checker.system import Action, Situation, State, System, expected_actions
from coxless_model.registry.lookup import entry_of

LATELY = 10.0
"""The time window (s) of `Coverage.lately`."""

Pair = tuple[str, str, str]
"""The action, its variant, and what another process is about to do."""


class Coverage:
    """Counts the actions, situations and pairs that the random runs of one system have covered."""

    def __init__(self, system: System) -> None:
        self.actions = dict.fromkeys(expected_actions(system), 0)
        """How often each action was taken. It starts with a zero for each action that the bounds allow."""
        self.missing: dict[str, Situation] = {each.name: each for each in system.situations}
        """The situations that no run was in."""
        self.situations = len(self.missing)
        self.pairs: Counter[Pair] = Counter()
        self._model = entry_of(system)
        self._new: deque[float] = deque()

    def note(self, before: State, action: Action, after: State) -> None:
        """Count a step."""
        self.actions[action.name] = self.actions.get(action.name, 0) + 1
        others = {phase for who, phase in self._model.phases(before) if who != action.rank}
        for pair in ((action.name, action.note, other) for other in sorted(others)):
            if pair not in self.pairs:
                self._new.append(time.monotonic())
            self.pairs[pair] += 1
        for situation in [each for each in self.missing.values() if each.holds(before, action, after)]:
            del self.missing[situation.name]

    def lately(self) -> int:
        """Return how many pairs occurred for the first time in the last `LATELY` seconds."""
        since = time.monotonic() - LATELY
        while self._new and self._new[0] < since:
            self._new.popleft()
        return len(self._new)
