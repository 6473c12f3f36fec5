"""From the reports of the ranks to seconds lost per failure and goodput. All functions are pure.

The *progress* of a job is the number of samples in its model. It falls when the job returns to a checkpoint. A *cycle*
lasts from the last commit before one kill to the last commit before the next. Its *loss* is its length, less the time
that the same system needs for the cycle's progress when it is undisturbed.
"""

import itertools
import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from bench.goodput.estimates import Estimate, mean, rate, ratio
from bench.goodput.job import Report
from bench.goodput.systems import REFERENCE, SYSTEMS

Record = Mapping[str, Any]
"""What `bench.goodput.run.run` returns."""

TARGET = 1 / 5
"""The most that coxless is to lose per failure, as a share of what the best peer loses."""
HEADLINE = "coxless"
SETTLED = 2 / 3
"""From this share of the time between two kills on, steps of all ranks count as undisturbed."""


class Commit(NamedTuple):
    time: float
    position: int
    participants: int
    progress: int


def timeline(reports: Sequence[Report], batch: int) -> list[Commit]:
    """The commits of the job. Each has the time of the first rank that reports it."""
    commits: list[Commit] = []
    progress, reporters = {0: 0}, set[int]()
    for report in reports:
        if report["what"] != "committed":
            continue
        position, participants = report["position"], report["participants"]
        if not commits or position != commits[-1].position or report["rank"] in reporters:
            progress[position] = progress[position - 1] + participants * batch
            commits.append(Commit(report["time"], position, participants, progress[position]))
            reporters = set()
        reporters.add(report["rank"])
    return commits


def marks(record: Record) -> list[float]:
    """The times of the kills, and of the end."""
    return [*(kill["time"] for kill in record["kills"]), record["ended"]]


def cycles(commits: Sequence[Commit], record: Record) -> list[tuple[Commit, Commit]]:
    return list(itertools.pairwise([commit for commit in commits if commit.time <= mark][-1] for mark in marks(record)))


def calm_steps(commits: Sequence[Commit], record: Record, ranks: int) -> list[float]:
    """The seconds of the undisturbed steps: those before the first kill, and those shortly before each later one."""
    stretches = [(record["began"], marks(record)[0])]
    stretches += [(kill + SETTLED * (end - kill), end) for kill, end in itertools.pairwise(marks(record))]
    return [
        after.time - before.time
        for before, after in itertools.pairwise(commits)
        if before.participants == after.participants == ranks
        and after.position == before.position + 1
        and any(first <= before.time and after.time <= last for first, last in stretches)
    ]


class Measured(NamedTuple):
    step: Estimate
    """Seconds of an undisturbed step."""
    losses: list[float]
    """Seconds, for each kill."""
    lost: Estimate | None
    samples_per_second: Estimate


def measure(record: Record, *, ranks: int, batch: int) -> Measured:
    commits = timeline(record["reports"], batch)
    calm = calm_steps(commits, record, ranks)
    if not calm:
        raise ValueError("it has made no undisturbed step")
    step = mean(calm)
    if not record["kills"]:
        return Measured(step, [], None, rate([ranks * batch] * len(calm), calm))
    seconds = [last.time - first.time for first, last in cycles(commits, record)]
    samples = [last.progress - first.progress for first, last in cycles(commits, record)]
    steps = [made / (ranks * batch) for made in samples]
    losses = [took - made * step.value for took, made in zip(seconds, steps, strict=True)]
    lost = mean(losses)
    # An error of the undisturbed step shifts all losses alike, so their scatter does not show it.
    error = math.hypot(lost.error, statistics.fmean(steps) * step.error)
    return Measured(step, losses, Estimate(lost.value, error, lost.freedom), rate(samples, seconds))


def complaints(record: Record, *, ranks: int) -> list[str]:
    """Why the system has not trained as it should; empty if it has."""
    finished = [report for report in record["reports"] if report["what"] == "finished"]
    position = timeline(record["reports"], 1)[-1].position
    processes = {report["pid"] for report in record["reports"]}
    restarts = len(record["kills"]) * (ranks if record["checkpoint_every"] else 1)  # torchrun restarts all ranks
    checks = {
        "a process has crashed without a kill": len(processes) <= ranks + restarts,
        "not every rank has finished": {report["rank"] for report in finished} == set(range(ranks)),
        "the ranks' weights or moments differ": len({report["digest"] for report in finished}) == 1,
        f"the optimizer has not made {position} updates": all(report["updates"] == position for report in finished),
        "the loss has not fallen": all(report["last_loss"] < report["first_loss"] for report in finished),
    }
    return [complaint for complaint, holds in checks.items() if not holds]


def recovery(record: Record, *, ranks: int) -> dict[str, float]:
    """Median seconds until a killed rank contributes again, and of the longest pause between commits until then."""
    committed = [report for report in record["reports"] if report["what"] == "committed"]
    times = [commit.time for commit in timeline(committed, 1)]
    pauses, returns = [], []
    for kill in record["kills"]:
        back = next(
            report["time"]
            for report in committed
            if report["time"] > kill["time"]
            and (report["rank"], report["participants"]) == (kill["rank"], ranks)
            and report["pid"] != kill["pid"]
        )
        returns.append(back - kill["time"])
        pauses.append(max(b - a for a, b in itertools.pairwise(times) if kill["time"] < b <= back))
    return {"longest_pause_seconds": statistics.median(pauses), "back_seconds": statistics.median(returns)}


def save_seconds(record: Record) -> float | None:
    """The median time for which a checkpoint has stopped the rank that wrote it."""
    seconds = [report["seconds"] for report in record["reports"] if report["what"] == "saved"]
    return statistics.median(seconds) if seconds else None


def verdict(value: float, low: float | None, high: float | None) -> str:
    """Whether a ratio meets the target, and whether its interval leaves a doubt."""
    certain = low is not None and high is not None and (high <= TARGET or low > TARGET)
    return ("met" if value <= TARGET else "missed") + ("" if certain else ", but the interval allows either")


def summarize(raw: Mapping[str, Any]) -> dict[str, Any]:
    """All results, from the "work" and the "records" of one run."""
    ranks, batch, records = raw["work"]["ranks"], raw["work"]["batch"], raw["records"]
    measured = {key: measure(record, ranks=ranks, batch=batch) for key, record in records.items()}
    reference = measured[REFERENCE]
    systems: dict[str, dict[str, Any]] = {}
    lost = {key: each.lost for key, each in measured.items() if each.lost is not None}
    for key, estimate in lost.items():
        record, step = records[key], measured[key].step.value
        systems[key] = {
            "title": SYSTEMS[key].title,
            "lost_per_failure": estimate.interval(),
            "losses": measured[key].losses,
            "goodput": ratio(measured[key].samples_per_second, reference.samples_per_second),
            "step_seconds": step,
            "overdue": sum(kill["overdue"] for kill in record["kills"]),
            **recovery(record, ranks=ranks),
        }
        if record["checkpoint_every"]:
            systems[key] |= {
                "checkpoint_seconds": save_seconds(record),
                "interval_seconds": record["checkpoint_every"] * step,
                "restart_seconds": systems[key]["back_seconds"] - step,
            }
    failed = {key: found for key, record in records.items() if (found := complaints(record, ranks=ranks))}
    best = min((key for key in lost if SYSTEMS[key].side == "peer"), key=lambda key: lost[key].value, default=None)
    for key in lost:
        if best is not None and SYSTEMS[key].side == "coxless":
            systems[key]["to_best_peer"] = ratio(lost[key], lost[best])
    judged = not failed and "to_best_peer" in systems.get(HEADLINE, {})
    finished = next(report for report in records[REFERENCE]["reports"] if report["what"] == "finished")
    return {
        "ranks": ranks,
        "state_mib": round(finished["state_bytes"] / 2**20),
        "kills": len(raw["schedule"]["kills"]),
        "step_seconds": reference.step.value,
        "systems": systems,
        "best_peer": best,
        "verdict": verdict(*systems[HEADLINE]["to_best_peer"]) if judged else None,
        "complaints": failed,
    }
