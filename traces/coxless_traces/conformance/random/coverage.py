"""Measures which parts of a model the random runs have covered.

It counts actions, *situations* (transitions that the model wants a search to reach) and *pairs*. A pair is a step of
one process together with what another process is about to do. Many bugs need such a pair: a rank writes while another
one is about to write, too. There are far fewer pairs than states, so new pairs tell whether more runs are worthwhile.
"""

import time
from collections import Counter, deque

from coxless_model.checker.system import Action, Situation, State, System, expected_actions
from coxless_model.registry.lookup import entry_of

LATELY = 10.0
"""The time window (s) of `Coverage.lately`."""

Pair = tuple[str, str, str]
"""Two concurrent steps: an action's name, its note (such as "reply lost"), and what another process is about to do."""


class Coverage:
    """Counts what random runs of a model have covered: actions, coverage goals, and pairs of concurrent steps.

    A pair is one process's step together with the step that another process is about to take.
    """

    def __init__(self, system: System) -> None:
        self.actions = dict.fromkeys(expected_actions(system), 0)
        """How often each action was taken. It starts with a zero for each action that the bounds allow."""
        self.missing: dict[str, Situation] = {each.name: each for each in system.situations}
        """The model's coverage goals (`Situation`) that no run has reached yet, by name."""
        self.situations = len(self.missing)
        self.pairs: Counter[Pair] = Counter()
        self._model = entry_of(system)
        self._new: deque[float] = deque()

    def note(self, before: State, action: Action, after: State) -> None:
        """Add one step of a run to the coverage counts."""
        self.actions[action.name] = self.actions.get(action.name, 0) + 1
        others = {phase for who, phase in self._model.phases(before) if who != action.rank}
        for pair in ((action.name, action.note, other) for other in sorted(others)):
            if pair not in self.pairs:
                self._new.append(time.monotonic())
            self.pairs[pair] += 1
        for situation in [each for each in self.missing.values() if each.holds(before, action, after)]:
            del self.missing[situation.name]

    def lately(self) -> int:
        """Return how many pairs of concurrent steps were covered for the first time in the last 10 s (`LATELY`).

        A low number means that more random runs are unlikely to find anything new.
        """
        since = time.monotonic() - LATELY
        while self._new and self._new[0] < since:
            self._new.popleft()
        return len(self._new)
