"""Combines the weights, metrics and reports of a replica's ranks, so that it counts as one rank in the average."""

import math
from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Any

from coxless.errors import LoopRuleError
from coxless.training.group.gradients import checked_weight
from coxless.training.reports import WIDTH, totals_of
from coxless.training.sharded.siblings import Siblings
from coxless.training.step import Step

_WEIGHTS = 1 << 52
"""The largest hash of a name in `Step.report`. A name's hash plus this is the key for the sum of its weights."""


class ReplicaStep:
    """Wraps this rank's `Step` for the average across replicas, with the weight and metric of the whole replica."""

    def __init__(self, step: Step, siblings: Siblings) -> None:
        self._step, self._siblings = step, siblings
        self._agreed: tuple[float, float] | None = None  # `weight` and `whole`
        self.metric: float | None = None
        self._used: list[float] | None = None
        """The `Step.weight` of each data-parallel rank, by which the backward passes have scaled the gradients."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._step, name)

    @property
    def weight(self) -> float:
        """This replica's weight in the gradient average: the sum of `Step.weight` over its data-parallel ranks.

        Before `factor` or `combine` has gathered those weights, it is only this rank's `Step.weight`. That equals the
        sum if the replica does not split its batch, as with tensor parallelism alone.
        """
        return self._step.weight if self._agreed is None else self._agreed[0]

    def whole(self) -> float:
        """Return the sum of `Step.weight` over all replicas as `Step.whole` predicts it; 0 if unknown.

        It is also 0 once `factor` or `combine` has found that this replica's data-parallel ranks disagree on it.
        """
        return self._step.whole() if self._agreed is None else self._agreed[1]

    def factor(self) -> float:
        """Return what this rank's gradients are multiplied by, so that FSDP's plain mean is weighted by `Step.weight`.

        The first call in a step is a collective of the replica's ranks.
        """
        if self._used is None:
            self._used, _ = self._gather("a backward pass", None)
        total = math.fsum(self._used)
        return self._used[self._siblings.part] * len(self._used) / total if total else 0.0

    def combine(self, report: Sequence[float]) -> list[float]:
        """Set this replica's `weight` and `metric` by an all-gather, and return its ranks' merged `Step.report` values.

        All ranks of the replica call it before the average across replicas, which sends that weight and the result.
        `report` has this rank's values as a flat list: for each name its hash, sum, mean, and whether any is nonzero.
        The result has the same form, but each mean is in two extra entries that `reported_of` decodes.

        Raises LoopRuleError if the replica has several data-parallel ranks, and a `Step.weight` has changed since the
        first backward pass, unless all have become 0.
        """
        metric = None if self._step.metric is None else float(self._step.metric)
        weights, everybody = self._gather("an average of the gradients", [metric, report])
        said = [everybody[index] for index in self._siblings.speakers]
        if len(weights) > 1 and self._used not in (None, weights) and any(weights):
            raise LoopRuleError(
                f"step.weight of this replica's ranks was {self._used} in the backward pass, and is {weights} now: "
                "with FSDP, set it before the first backward pass. After that it can only become 0 on all of them"
            )
        given = [(weight, each) for weight, (each, _) in zip(weights, said, strict=True) if weight and each is not None]
        self.metric = sum(w * each for w, each in given) / sum(w for w, _ in given) if given else None
        flags = totals_of([row for _, row in everybody], [0.0] * len(everybody))
        sent = [number for key, (*_, is_set) in flags.items() for number in (float(key), 0.0, 0.0, float(is_set))]
        for weight, (_, row) in zip(weights, said, strict=True):
            for key, total, mean, _ in batched(row, WIDTH, strict=True):
                for each, value in ((key, total), (-key, weight * mean if weight else 0.0), (key + _WEIGHTS, weight)):
                    sent += each, value, 0.0, 0.0
        return [float(number) for key, totals in totals_of([sent], [1.0]).items() for number in (key, *totals)]

    def _gather(self, place: str, value: Any) -> tuple[list[float], list[Any]]:
        step = self._step
        own = [checked_weight(step.weight), step.whole(), value]
        rows = self._siblings.gather(f"{place} at position {step.position}", own)
        weights, wholes, _ = zip(*(rows[index] for index in self._siblings.speakers), strict=True)
        self._agreed = math.fsum(weights), wholes[0] if len(set(wholes)) == 1 else 0.0
        return list(weights), [value for *_, value in rows]


def reported_of(sums: Mapping[str, Sequence[Any]]) -> dict[str, list[Any]]:
    """Decode the `Step.report` values of sharded replicas: return `[sum, mean, any]` over all ranks, by name's hash.

    `sums` is what `totals_of` makes of all replicas' results of `ReplicaStep.combine`. Not every rank of a replica need
    report a name, so its mean is sent as two sums under extra keys: the weighted values, and the weights.
    """
    totals = {}
    for key, (total, _, is_set) in sums.items():
        if 0 < int(key) <= _WEIGHTS:
            weighted, weight = (sums.get(str(each), [0.0])[0] for each in (-int(key), int(key) + _WEIGHTS))
            totals[key] = [total, weighted / weight if weight else math.nan, is_set]
    return totals
