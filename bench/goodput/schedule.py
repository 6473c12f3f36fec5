"""When which rank is killed, and the checkpoint interval that suits this rate of failures."""

import math
import random
from dataclasses import dataclass


@dataclass(frozen=True)
class Schedule:
    calm: float
    """Seconds of undisturbed training before the first kill."""
    kills: tuple[tuple[int, float], ...] = ()
    """The rank that is killed, and the seconds until the next kill or the end."""


def draw(seed: int, *, kills: int, ranks: int, gap: float, calm: float) -> Schedule:
    """Gaps within a tenth of `gap`, so a kill hits any phase of a step. Each rank dies once before any dies again."""
    generator = random.Random(seed)
    victims = [rank for _ in range(math.ceil(kills / ranks)) for rank in generator.sample(range(ranks), ranks)]
    return Schedule(calm, tuple((rank, gap * generator.uniform(0.9, 1.1)) for rank in victims[:kills]))


def best_interval(*, save: float, step: float, between_failures: float) -> int:
    """The steps between two checkpoints that waste least. All arguments are seconds.

    With an interval T, saving takes the share save / T of the time, and a failure undoes T / 2 on average. The sum is
    least at Young's T = sqrt(2 * save * between_failures). This is the better of the two whole numbers beside it.
    """
    below = max(1, math.floor(math.sqrt(2 * save * between_failures) / step))
    return min(below, below + 1, key=lambda steps: save / (steps * step) + steps * step / (2 * between_failures))
