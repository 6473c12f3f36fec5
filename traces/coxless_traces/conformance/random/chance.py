"""Chooses the next step of a random run."""

import random
from collections.abc import Sequence

from coxless_model.testing.run import Option

FAULTS = (0.02, 0.1, 0.5)
"""Probabilities of injecting a fault at a step. Each run draws one, so that faults do not always come early."""


class Chance:
    """Chooses random steps: first a rank, then one of its steps, so a rank with many choices gets no extra turns."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._fault = 0.0

    def begin(self) -> None:
        """Draw the fault probability for a new run."""
        self._fault = self._random.choice(FAULTS)

    def choose(self, options: Sequence[Option]) -> Option:
        """Choose one of the steps that can happen next."""
        faults = [option for option in options if option.fault]
        usual = [option for option in options if not option.fault]
        chosen = faults if faults and (not usual or self._random.random() < self._fault) else usual
        rank = self._random.choice(sorted({option.action.rank for option in chosen}))
        return self._random.choice([option for option in chosen if option.action.rank == rank])
