"""Every metric: its name, its labels, and the events that add to it.

docs/reference/metrics.md is generated from this module.

Usage:
    `coxless run --metrics-port PORT` serves the metrics of its ranks. Under another launcher, each rank calls
    `coxless.metrics.serve(port)` with a port of its own, or adds `coxless.metrics.collector.CrewCollector` to a
    registry. All need the extra `metrics`.

    Counters survive the restart of a rank, except for its last second. A restarted launcher counts from 0. In a job
    with savepoints, `coxless_updates_total` stays at 0.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, NamedTuple

SHORT = (0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0)
"""The buckets of what may take less than a millisecond (s)."""
LONG = SHORT[6:]
"""The buckets of what seldom happens, and takes longer (s)."""
PHASES = ("detection", "agreement", "group", "transfer")
CAUSES = ("hung", "cut_off", "failing")


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric. Each has the label `rank`, unless it is about the whole run."""

    name: str
    """Without the ending `_total` of a counter."""
    kind: Literal["counter", "gauge", "histogram"]
    meaning: str
    label: str = ""
    """One more label."""
    values: tuple[str, ...] = ("",)
    """The values of that label. There are no others, so the number of time series has a limit."""
    buckets: tuple[float, ...] = ()
    """The upper bounds of a histogram (s)."""
    of_rank: bool = True
    by_supervisor: bool = False
    """Only `coxless run` knows it."""
    is_age: bool = False
    """Of a gauge: it is given a time on time.monotonic(), and shows the seconds since then."""

    @property
    def labels(self) -> list[str]:
        """The names of its labels."""
        return ["rank"] * self.of_rank + [self.label] * bool(self.label)


_of_launcher = partial(Metric, of_rank=False, by_supervisor=True)

ITERATIONS = Metric(
    "coxless_iterations",
    "counter",
    "Iterations that the rank has taken part in. With savepoints: its steps, also the repeated ones.",
)
UPDATES = Metric(
    "coxless_updates",
    "counter",
    "Updates that the rank took part in. `result`: `committed`, or `failed`, also if that was on another rank.",
    "result",
    ("committed", "failed"),
)
ITERATION = Metric(
    "coxless_iteration",
    "gauge",
    "The last iteration that the rank has taken part in; 0 while it joins. With savepoints: its step.",
)
POSITION = Metric("coxless_position", "gauge", "The global step, with `DataParallel` or savepoints.", of_rank=False)
PARTICIPANTS = Metric("coxless_participants", "gauge", "How many ranks of all machines take part.", of_rank=False)
ADVANCE = Metric(
    "coxless_advance_seconds",
    "histogram",
    "How long the rank was in `advance`, for each iteration: waiting for the others, and agreeing with them.",
    buckets=SHORT,
)
WAITING = Metric(
    "coxless_waiting_seconds",
    "counter",
    "How long the rank has waited for the others: in `advance`, and with `DataParallel` while gradients are averaged. "
    "With savepoints: in collectives, as sampled. The slowest rank waits least.",
)
STRAGGLER_COST = Metric(
    "coxless_straggler_cost_ratio",
    "gauge",
    "With savepoints, while the rank is reported as a straggler: the part of the job's time that the slowest costs.",
    by_supervisor=True,
)
REJOINS = Metric(
    "coxless_rejoins", "counter", "The rank came into a crew that had begun: restarted, left behind, or late."
)
SUSPICIONS = Metric(
    "coxless_suspicions", "counter", "The rank took another one for dead, by silence or a closed connection."
)
EVICTIONS = Metric(
    "coxless_evictions",
    "counter",
    "The rank went on without another one that was alive. `cause`: that one was `hung`, `cut_off` or `failing`.",
    "cause",
    CAUSES,
)
QUARANTINES = Metric(
    "coxless_quarantines", "counter", "The rank stayed out for a while, because it was why attempts failed."
)
SUPERSEDED = Metric("coxless_superseded", "counter", "A process of the rank ended because a newer one had replaced it.")
STORE_OUTAGES = Metric("coxless_store_outages", "counter", "The store did not answer the rank.")
STORE_AWAY = Metric("coxless_store_outage_seconds", "counter", "How long these outages took, once they have ended.")
STORE_WARNINGS = Metric(
    "coxless_store_nearly_full", "counter", "A process has warned that etcd is near its quota.", of_rank=False
)
RECOVERY = Metric(
    "coxless_recovery_seconds",
    "histogram",
    "How long each part of a recovery of `DataParallel` took. `phase`: `detection` of the failure, `agreement` on who "
    "goes on, making the process `group`, and `transfer` of the state to those that lack it.",
    "phase",
    PHASES,
    LONG,
)
TRANSFER = Metric(
    "coxless_state_transfer_seconds",
    "histogram",
    "How long it took until the rank had the state of the training from another one.",
    buckets=LONG,
)
CHECKPOINTS = Metric(
    "coxless_checkpoints",
    "counter",
    "Checkpoints of the rank. `result`: `saved`, or `failed`, also once a minute while the folder hangs and one is "
    "due.",
    "result",
    ("saved", "failed"),
)
SAVEPOINTS = _of_launcher(
    "coxless_savepoints",
    "counter",
    "Savepoints of the launcher's ranks. `result`: `committed` or `failed`.",
    "result",
    ("committed", "failed"),
)
SAVEPOINT_AGE = _of_launcher(
    "coxless_savepoint_age_seconds",
    "gauge",
    "The age of the last committed savepoint. Before the first one: how long the ranks have trained.",
    is_age=True,
)
SAVEPOINT_INTERVAL = _of_launcher(
    "coxless_savepoint_interval_seconds",
    "gauge",
    "The time between two savepoints that the launcher has chosen. Absent with `--savepoint-every`.",
)
SAVEPOINT_PAUSE = _of_launcher(
    "coxless_savepoint_pause_seconds",
    "histogram",
    "How long the slowest rank paused for each committed savepoint.",
    buckets=SHORT,
)
FAULTS = Metric(
    "coxless_faults", "counter", "The rank was why all ranks that keep savepoints were ended.", by_supervisor=True
)
FAULT_PAUSE = _of_launcher(
    "coxless_fault_pause_seconds",
    "histogram",
    "The time from a fault until all ranks had resumed the savepoint.",
    buckets=LONG,
)
REPEATED = _of_launcher(
    "coxless_repeated_steps", "counter", "Steps between the savepoint and a fault, which are made again."
)
HANGS = _of_launcher(
    "coxless_hangs",
    "counter",
    "All ranks that keep savepoints were ended, since one of this launcher hung beyond a timeout.",
)
DRIFTS = _of_launcher(
    "coxless_replica_drifts",
    "counter",
    "The replicas of a `DistributedDataParallel` have come to differ at a savepoint.",
)
LEFT_OUT = _of_launcher(
    "coxless_machines_left_out",
    "counter",
    "A job with savepoints went on without a machine that was alive: cut off, failing, or with another command.",
)
RESTARTS = Metric("coxless_restarts", "counter", "`coxless run` has restarted the rank.", by_supervisor=True)
ABANDONED = Metric("coxless_abandoned", "counter", "`coxless run` will not restart the rank.", by_supervisor=True)
STORE_DEATHS = _of_launcher("coxless_store_deaths", "counter", "The store server of `coxless run` has died.")
RUN = Metric(
    "coxless_run_info",
    "gauge",
    "1, with the name of the run as a label: it tells which machines belong together.",
    "run",
    of_rank=False,
)

METRICS = tuple(each for each in globals().values() if isinstance(each, Metric))
"""All of them, in the order of the documentation."""


class Key(NamedTuple):
    """What a number counts."""

    metric: str
    rank: int | None
    """None for what is about the whole run."""
    label: str = ""
    """The value of the metric's own label."""
    part: str = ""
    """Of a histogram: the place of a bucket, or "sum" for the sum of all values."""


Numbers = dict[Key, float]

_COUNTED = {
    "update_failed": (UPDATES, "failed"),
    "suspected": (SUSPICIONS, ""),
    "quarantined": (QUARANTINES, ""),
    "store_nearly_full": (STORE_WARNINGS, ""),
    "superseded": (SUPERSEDED, ""),
    "store_away": (STORE_OUTAGES, ""),
    "checkpoint_saved": (CHECKPOINTS, "saved"),
    "checkpoint_failed": (CHECKPOINTS, "failed"),
    "savepoint_committed": (SAVEPOINTS, "committed"),
    "savepoint_failed": (SAVEPOINTS, "failed"),
    "rank_failed": (FAULTS, ""),
    "replicas_differ": (DRIFTS, ""),
    "rank_restarted": (RESTARTS, ""),
    "rank_gave_up": (ABANDONED, ""),
    "store_died": (STORE_DEATHS, ""),
}
"""The events that always add 1 to a counter, each with the value of its label."""


def additions(event: str, details: Mapping[str, Any]) -> Iterator[tuple[Metric, str, float]]:
    """What an event of `coxless.events` adds: to which metric, the value of its label, and how much."""
    if event in _COUNTED:
        yield *_COUNTED[event], 1
    match event:
        case "epoch_began" if details["rejoined"] and details["iteration"] > 1:
            yield REJOINS, "", 1
        case "evicted":
            yield EVICTIONS, details["cause"], 1
        case "store_back":
            yield STORE_AWAY, "", details["seconds"]
        case "recovered":
            for phase in PHASES:
                yield RECOVERY, phase, details[phase]
        case "state_received":
            yield TRANSFER, "", details["seconds"]
        case "savepoint_committed":
            yield SAVEPOINT_PAUSE, "", details["seconds"]
        case "savepoint_resumed":
            yield FAULT_PAUSE, "", details["seconds"]
            yield REPEATED, "", details["repeated"]
        case "machine_left" if details["reason"]:
            yield LEFT_OUT, "", 1
        case "rank_started":
            yield RESTARTS, "", 0  # the rank is known, and begins at zero
