"""The numbers as prometheus_client wants them. Only this module and the server import it: the extra `metrics`."""

import time
from collections.abc import Iterator
from itertools import accumulate

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from coxless.metrics.catalogue import (
    ITERATION,
    ITERATIONS,
    METRICS,
    PARTICIPANTS,
    POSITION,
    WAITING,
    Key,
    Metric,
    Numbers,
)
from coxless.metrics.counts import COUNTS
from coxless.metrics.sharing import Collected


class CrewCollector(Collector):
    """The metrics of this process, for a registry of prometheus_client: `REGISTRY.register(CrewCollector())`."""

    def __init__(self, ranks: Collected | None = None) -> None:
        """ranks: those whose numbers are added to the ones of this process, which is their supervisor."""
        self._ranks = ranks

    def collect(self) -> Iterator[Family]:
        """Yield every metric, as it is now."""
        totals, states = COUNTS.copy()
        if self._ranks is not None:
            more, newest = self._ranks.add_up()
            totals = {key: totals.get(key, 0.0) + more.get(key, 0.0) for key in totals | more}
            states = states | newest
        if COUNTS.of_savepoints and (steps := [step for key, step in states.items() if key.metric == ITERATION.name]):
            states = {Key(PARTICIPANTS.name, None): len(steps), **states, Key(POSITION.name, None): max(steps)}
        ranks = sorted({key.rank for key in totals | states if key.rank is not None})
        for metric in METRICS:
            if metric.kind == "gauge":
                yield _gauge(metric, states)
            elif COUNTS.of_savepoints and metric in (ITERATIONS, WAITING):
                # A launcher also counts the faults of ranks elsewhere, which must not seem to stand still here.
                yield _total(metric, [rank for rank in ranks if Key(ITERATION.name, rank) in states], totals)
            elif self._ranks is not None or not metric.by_supervisor:
                serves_a_run = ranks or self._ranks is not None
                yield _total(metric, [None] if serves_a_run and not metric.of_rank else ranks, totals)


def _gauge(metric: Metric, states: Numbers) -> Family:
    family = GaugeMetricFamily(metric.name, metric.meaning, labels=metric.labels)
    for key, value in states.items():
        if key.metric == metric.name:
            family.add_metric(_labels(key.rank, key.label), time.monotonic() - value if metric.is_age else value)
    return family


def _total(metric: Metric, ranks: list[int] | list[None], totals: Numbers) -> Family:
    """What has not happened yet is 0, so that its first time counts as an increase."""
    counter = CounterMetricFamily(metric.name, metric.meaning, labels=metric.labels)
    histogram = HistogramMetricFamily(metric.name, metric.meaning, labels=metric.labels)
    for rank in ranks:
        for label in metric.values:

            def total(part: str, rank: int | None = rank, label: str = label) -> float:
                return totals.get(Key(metric.name, rank, label, part), 0.0)

            if metric.kind == "counter":
                counter.add_metric(_labels(rank, label), total(""))
                continue
            numbers = accumulate(total(str(place)) for place in range(len(metric.buckets) + 1))
            bounds = [*map(str, metric.buckets), "+Inf"]
            histogram.add_metric(_labels(rank, label), list(zip(bounds, numbers, strict=True)), total("sum"))
    return counter if metric.kind == "counter" else histogram


def _labels(rank: int | None, label: str) -> list[str]:
    return ([] if rank is None else [str(rank)]) + ([label] if label else [])
