"""Means and ratios with 95 % confidence intervals, for a handful of independent measurements."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

Interval = tuple[float, float | None, float | None]
"""A value and its bounds. A bound is None where the measurements give none."""

_T = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228)


def student(freedom: int) -> float:
    """The 97.5 % quantile of Student's t. Beyond the table, the Cornish-Fisher series is within 0.001 of it."""
    return _T[freedom - 1] if freedom <= len(_T) else 1.96 + 2.372 / freedom + 2.823 / freedom**2 + 2.556 / freedom**3


@dataclass(frozen=True)
class Estimate:
    value: float
    error: float
    """The standard error."""
    freedom: int
    """Degrees of freedom; 0 if the error is unknown."""

    def interval(self) -> Interval:
        if not self.freedom:
            return self.value, None, None
        half = student(self.freedom) * self.error
        return self.value, self.value - half, self.value + half


def mean(values: Sequence[float]) -> Estimate:
    error = statistics.stdev(values) / math.sqrt(len(values)) if len(values) > 1 else 0.0
    return Estimate(statistics.fmean(values), error, len(values) - 1)


def rate(samples: Sequence[float], seconds: Sequence[float]) -> Estimate:
    """All samples over all seconds, from stretches of different lengths."""
    value = sum(samples) / sum(seconds)
    residuals = mean([made - value * took for made, took in zip(samples, seconds, strict=True)])
    return Estimate(value, residuals.error / statistics.fmean(seconds), residuals.freedom)


def ratio(above: Estimate, below: Estimate) -> Interval:
    """The ratio of two independent estimates, with Fieller's interval. It has no bounds if `below` may be 0."""
    value, freedom = above.value / below.value, min(above.freedom, below.freedom)
    if not freedom:
        return value, None, None
    # The bounds are the r with (above - r * below)^2 = t^2 * (error of above^2 + r^2 * error of below^2).
    a = below.value**2 - (student(freedom) * below.error) ** 2
    b = above.value * below.value
    c = above.value**2 - (student(freedom) * above.error) ** 2
    if a <= 0:
        return value, None, None
    root = math.sqrt(max(0.0, b * b - a * c))
    return value, (b - root) / a, (b + root) / a
