"""Numbers that a loop body reports, such as its loss. They travel with the gradients, so nothing waits for them."""

import difflib
import logging
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor

from coxless.training.group.streams import record_events

logger = logging.getLogger(__name__)

WIDTH = 4
"""The number of doubles for one reported name: its hash, and the rank's sum, mean and whether any is nonzero."""
type Number = float | Tensor
"""A float, or a float64 scalar that is still on its way from a GPU."""


class Totals(NamedTuple):
    """What all ranks have reported under one name."""

    sum: float = 0.0
    mean: float = math.nan
    any: bool = False


class Names:
    """The names that this process has given to `Step.report`, kept to warn of a typo in a name that is read."""

    def __init__(self) -> None:
        self.reported: set[str] = set()
        self._checked: set[str] = set()

    def check(self, name: str) -> None:
        """Warns once of a likely typo: if this process never gave `name` to `Step.report`, but gave a similar name."""
        if self.reported and name not in self.reported and name not in self._checked:
            self._checked.add(name)
            for similar in difflib.get_close_matches(name, self.reported, 1, 0.7):
                logger.warning("no rank has reported %r in the last update: did you mean %r?", name, similar)


class Reported:
    """The numbers that the ranks gave to `Step.report` in the last committed update. They are equal on all ranks.

    They are part of the training state: a rank that joins receives them, and a checkpoint has them. A name that no rank
    has reported in that update counts as an empty list of numbers. Before the first update, all names do.
    """

    def __init__(self, totals: Mapping[str, Sequence[Any]], names: Names) -> None:
        self._totals, self._names = totals, names

    def mean(self, name: str) -> float:
        """Returns the mean over the ranks of what they gave to `Step.report` as `name` in the last committed update.

        Each rank is weighted by its `step.weight`. The mean is NaN if no rank with a weight above 0 has reported
        `name`. For a loss that is a mean over each rank's samples, this is the loss of the global batch.
        """
        return self._of(name).mean

    def sum(self, name: str) -> float:
        """Returns the sum of the numbers that all ranks gave `Step.report` as `name` in the last committed update."""
        return self._of(name).sum

    def any(self, name: str) -> bool:
        """Returns whether any rank gave `Step.report` a true or nonzero value as `name` in the last committed update.

        Use it for the condition of a `break`. Unlike `mean` and `sum`, it starts as False when a loop resumes from a
        checkpoint. So the deadline that has stopped one run does not stop the next.
        """
        return self._of(name).any

    def _of(self, name: str) -> Totals:
        if not isinstance(name, str):
            raise TypeError(f"the name is {name!r}: give the keyword of step.report() as a string")
        totals = self._totals.get(str(_key_of(name)), ())
        if self._totals and not totals:
            self._names.check(name)
        return Totals(*totals)


class OwnReport:
    """Collects one rank's calls of `Step.report` in one run of the loop body. It never waits for a GPU."""

    def __init__(self) -> None:
        self._numbers: dict[str, list[tuple[Any, float]]] = {}
        self.calls = 0

    def add(self, numbers: Mapping[str, Any], share: float) -> None:
        """Records the named scalars of one call of `Step.report`. Raises TypeError for a value that is no scalar.

        `share` is their weight in this rank's mean of each name, such as a micro-batch's share of the samples.
        """
        self.calls += 1
        for name, value in numbers.items():
            if isinstance(value, Tensor) and value.numel() == 1 and not value.is_complex():
                own = value.detach().reshape(())  # the script may go on to write into it, so it is copied
                value = float(own) if own.is_cpu else own.to(torch.float64, copy=True)
            elif isinstance(value, np.ndarray | np.generic) and value.size == 1 and value.dtype.kind in "biuf":
                value = float(value.item())
            elif isinstance(value, Real):
                value = float(value)
            else:
                told = f"{value.dtype} {tuple(value.shape)}" if isinstance(value, Tensor) else type(value).__name__
                raise TypeError(f"step.report() got {told} for {name!r}: give one real number, or a tensor of one")
            self._numbers.setdefault(name, []).append((value, share))

    def row(self) -> list[Number]:
        """Returns a flat list to send: for each reported name its hash, sum, mean, and a nonzero if any value is."""
        row: list[Number] = []
        for name, given in self._numbers.items():
            if len(given) == 1 and given[0][1] > 0:  # this needs no kernel
                row += _key_of(name), *[given[0][0]] * 3
                continue
            device = next((value.device for value, _ in given if isinstance(value, Tensor)), None)
            parts = [(value.to(device) if isinstance(value, Tensor) else value, share) for value, share in given]
            values = [value for value, _ in parts]
            row += _key_of(name), sum(values), _mean(parts), sum(map(abs, values))
        return row


def totals_of(rows: Sequence[Sequence[float]], weights: Sequence[float]) -> dict[str, list[Any]]:
    """Combines the numbers that all ranks gave to `Step.report`. Returns [sum, mean, any] by the hash of each name.

    Args:
        rows: For each rank, a flat list of (name's hash, sum, mean, any), which may be padded with zeros.
        weights: The weight of each rank in the means.
    """
    given: dict[str, list[tuple[float, float, float, float]]] = {}
    for row, weight in zip(rows, weights, strict=True):
        for start in range(0, len(row), WIDTH):
            key, total, mean, is_set = row[start : start + WIDTH]
            if key:
                given.setdefault(f"{key:.0f}", []).append((total, mean, weight, is_set))
    return {
        key: [
            sum(total for total, *_ in parts),
            _mean((mean, weight) for _, mean, weight, _ in parts),
            any(is_set for *_, is_set in parts),
        ]
        for key, parts in given.items()
    }


class LazyTotals(Mapping[str, list[Any]]):
    """The result of `totals_of` for numbers that may still be on a GPU. Only the first read waits for that."""

    def __init__(self, rows: Sequence[Sequence[Number]], weights: Sequence[float]) -> None:
        devices = [each.device for row in rows for each in row if isinstance(each, Tensor)]
        self._rows = [[n.to("cpu", non_blocking=True) if isinstance(n, Tensor) else n for n in row] for row in rows]
        self._weights, self._await_copies = weights, record_events(devices)

    @cached_property
    def _totals(self) -> dict[str, list[Any]]:
        self._await_copies()
        return totals_of([list(map(float, row)) for row in self._rows], self._weights)

    def __getitem__(self, key: str) -> list[Any]:
        return self._totals[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._totals)

    def __len__(self) -> int:
        return len(self._totals)


def without_flags(totals: Mapping[str, Sequence[Any]]) -> dict[str, list[Any]]:
    """Returns a copy of `totals`, which has [sum, mean, any] for each reported name, with each `any` set to False.

    It is for a resume from a checkpoint, so that a `break` on `Reported.any` does not stop the resumed loop at once.
    """
    return {key: [total, mean, False] for key, (total, mean, _) in totals.items()}


def _mean(parts: Iterable[tuple[Number, float]]) -> Number:
    """Returns the weighted mean of (value, weight) pairs. Weight 0 is skipped, since the loss of no samples is NaN."""
    counted = [(value, weight) for value, weight in parts if weight > 0]
    total = sum(weight for _, weight in counted)
    return sum(value * (weight / total) for value, weight in counted) if counted else math.nan


@lru_cache(maxsize=1024)
def _key_of(name: str) -> int:
    """Returns a name's hash: above 0, and exact in a double. It is stored in checkpoints, so it must not change."""
    return (xxhash.xxh3_64_intdigest(name.encode(errors="surrogatepass")) >> 12) + 1
