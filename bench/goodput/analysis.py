"""From the reports of the ranks to seconds lost per failure and goodput. All functions are pure.

The *progress* of a job is the number of samples in its model. It falls when the job returns to a checkpoint. A *cycle*
lasts from the last commit before one kill to the last commit before the next. Its *loss* is its length, less the time
that the same system needs for the cycle's progress when it is undisturbed. Under a steady schedule a cycle
lasts from one return of a killed rank to the next.
"""

import dataclasses
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from bench.goodput.estimates import Estimate, mean, rate, ratio
from bench.goodput.job import Report
from bench.goodput.systems import SYSTEMS

Record = Mapping[str, Any]
"""What `bench.goodput.cell.measure` returns, with its setting, system, date and machine."""

MOST_LOAD = 0.05
"""Other processes may take so much of the machine, before a cell counts as disturbed."""
MOST_DRIFT = 0.03
"""And by so much, beyond their error, the plain script's steps may change from one block to the next."""
SETTLED = 2 / 3
"""From this share of the time between two kills on, steps of all ranks count as undisturbed."""
MILESTONES = {
    "exited": "old ranks have ended",
    "started": "new ones exist",
    "imported": "have imported",
    "built": "have built the model",
    "stepping": "begin a step",
    "committed": "have made it",
    "caught up": "have caught up",
}
"""The points of a restart, with their titles."""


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
        if report["what"] == "imported":  # a new process had no part in the last commit, even if it repeats that step
            reporters.add(report["rank"])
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


def between(commits: Sequence[Commit], began: float, ended: float) -> list[Commit]:
    return [commit for commit in commits if began <= commit.time <= ended]


def cycles(commits: Sequence[Commit], times: Sequence[float]) -> tuple[list[int], list[float]]:
    """The samples and the seconds from the last commit before each of these times to that before the next."""
    return gains([[commit for commit in commits if commit.time <= time][-1] for time in times])


def gains(commits: Sequence[Commit]) -> tuple[list[int], list[float]]:
    """The samples and the seconds from each commit to the next."""
    pairs = list(itertools.pairwise(commits))
    return [last.progress - first.progress for first, last in pairs], [last.time - first.time for first, last in pairs]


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
    lost: Estimate
    samples_per_second: Estimate


def measure(record: Record, *, ranks: int, batch: int) -> Measured:
    """Of a schedule that is not steady."""
    commits = timeline(record["reports"], batch)
    calm = calm_steps(commits, record, ranks)
    if not calm:
        raise ValueError("it has made no undisturbed step")
    step = mean(calm)
    samples, seconds = cycles(commits, marks(record))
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
    restarts = len(record["kills"]) * (1 if SYSTEMS[record["system"]].survivors else ranks)
    digests = {report["digest"] for report in finished}
    checks = {
        "a process has ended without a kill": len(processes) <= ranks + restarts,
        "not every rank has finished": {report["rank"] for report in finished} == set(range(ranks)),
        "the ranks' weights or moments differ": len(digests) == 1 or record["work"]["sharded"],
        "a repeated step had another loss": _repeats_alike(record["reports"]),
        f"the optimizer has not made {position} updates": all(report["updates"] == position for report in finished),
        "the loss has not fallen": all(report["last_loss"] < report["first_loss"] for report in finished),
    }
    return [complaint for complaint, holds in checks.items() if not holds]


def _repeats_alike(reports: Sequence[Report]) -> bool:
    """A resume that lacks some state would be cheap. A new DDP sums in another order, so the bits may differ."""
    first: dict[tuple[int, int], float] = {}
    return all(
        math.isclose(each["loss"], first.setdefault((each["rank"], each["position"]), each["loss"]), rel_tol=1e-3)
        for each in reports
        if "loss" in each
    )


def returns(record: Record, *, ranks: int) -> list[float]:
    """When each killed rank has first contributed again."""
    return [
        next(
            report["time"]
            for report in record["reports"]
            if report["what"] == "committed"
            and report["time"] > kill["time"]
            and (report["rank"], report["participants"]) == (kill["rank"], ranks)
            and report["pid"] != kill["pid"]
        )
        for kill in record["kills"]
    ]


def recovery(record: Record, *, ranks: int) -> dict[str, float]:
    """Median seconds until a killed rank contributes again, and of the longest pause between commits until then."""
    times = [commit.time for commit in timeline(record["reports"], 1)]
    spans = list(zip(marks(record), returns(record, ranks=ranks), strict=False))
    pauses = [max(b - a for a, b in itertools.pairwise(times) if kill < b <= back) for kill, back in spans]
    return {
        "longest_pause_seconds": statistics.median(pauses),
        "back_seconds": statistics.median(back - kill for kill, back in spans),
    }


def milestones(record: Record, kill: float, until: float) -> dict[str, float]:
    """The seconds from a kill until the last of the restarted ranks has passed each point of its start.

    "exited": the old processes have ended, if the launcher logs that. "caught up": all steps are made again.
    """
    before = [report for report in record["reports"] if report["time"] <= kill]
    old, position = {report["pid"] for report in before}, max(report.get("position", 0) for report in before)
    first: dict[str, dict[int, float]] = defaultdict(dict)
    for report in record["reports"]:
        if kill < report["time"] <= until and report["pid"] not in old:
            first[report["what"]].setdefault(report["rank"], report["time"])
            if report.get("process_began", 0) > kill:  # a standby of torchft is older
                first["started"].setdefault(report["rank"], report["process_began"])
            if report["what"] == "committed" and report["position"] >= position:
                first["caught up"].setdefault(report["rank"], report["time"])
    times = {name: max(by_rank.values()) for name, by_rank in first.items()}
    if exits := [time for time in record.get("exits", ()) if kill < time <= until]:
        times["exited"] = max(exits)
    return {name: time - kill for name, time in times.items()}


def restart_timeline(record: Record) -> dict[str, float]:
    """The median of each of the `milestones` that most kills have."""
    kills = [milestones(record, *span) for span in itertools.pairwise(marks(record))]
    seconds = {name: [each[name] for each in kills if name in each] for name in MILESTONES}
    return {name: statistics.median(each) for name, each in seconds.items() if 2 * len(each) > len(kills)}


def checkpoint_cost(reports: Sequence[Report], position: int, step: float) -> tuple[float, float]:
    """The seconds of training that the last checkpoint has cost, and those until it was written.

    It was taken at this position, of a job whose steps take so long. Its writing slows them, too. The cost is at least
    the pause, which noise in the steps could hide.
    """
    commits = [commit for commit in timeline(reports, 1) if commit.position >= position]
    own = [report for report in reports if report.get("position") == position]
    pause = max(report["seconds"] for report in own if report["what"] == "paused")
    written = next(report["time"] for report in own if report["what"] == "saved")
    return max(commits[-1].time - commits[0].time - step * (len(commits) - 1), pause), written - commits[0].time


def reference_rate(blocks: Sequence[Sequence[float]], samples: int) -> Estimate:
    """The plain script's samples per second, from the steps before and after the kills.

    If the machine's speed differs between the two, that in between is known no better.
    """
    steps = [step for block in blocks for step in block]
    pooled = rate([samples] * len(steps), steps)
    rates = [samples / statistics.fmean(block) for block in blocks]
    return Estimate(statistics.fmean(rates), max(pooled.error, (max(rates) - min(rates)) / 2), pooled.freedom)


def in_turns(record: Record, commits: Sequence[Commit], samples: int) -> Estimate:
    """The goodput without kills: each turn against the plain script's steps before and after it, of so many samples."""
    plain = [
        statistics.fmean(steps) for steps in (*(turn["plain"] for turn in record["turns"]), record["reference"][0])
    ]
    worth, took = [], []
    for turn, around in zip(record["turns"], itertools.pairwise(plain), strict=True):
        made, seconds = gains(between(commits, *turn["span"]))
        worth.append(sum(made) / samples * statistics.fmean(around))
        took.append(sum(seconds))
    return rate(worth, took)


def disturbances(record: Record) -> list[str]:
    """Why the cell should be measured again. No reason depends on how well the system has done."""
    load = record.get("foreign_load", 0.0)
    found = [f"other processes took {load:.0%} of the machine"] if load > MOST_LOAD else []
    for before, after in itertools.pairwise(map(mean, record["reference"])):
        if abs(after.value - before.value) > MOST_DRIFT * before.value + 2 * math.hypot(before.error, after.error):
            found.append(f"the plain script's step changed by {after.value / before.value - 1:+.0%}")
    return found


def summarize(record: Record) -> dict[str, Any]:
    """The figures of a cell. One with "failures" has none."""
    cell = {name: record.get(name) for name in ("setting", "system", "date", "machine", "version")}
    if "error" in record:
        return cell | {"failures": [record["error"]]}
    ranks, batch, blocks = record["work"]["ranks"], record["work"]["batch"], record["reference"]
    if failures := complaints(record, ranks=ranks):
        return cell | {"failures": failures}
    commits = timeline(record["reports"], batch)
    if turns := record["turns"]:
        cell["without_kills"] = in_turns(record, commits, ranks * batch).interval()
    if record["schedule"]["steady"]:
        samples, seconds = cycles(commits, returns(record, ranks=ranks))
        killed = rate(samples, seconds)
    else:
        try:
            measured = measure(record, ranks=ranks, batch=batch)
        except ValueError as error:
            return cell | {"failures": [str(error)]}
        killed = measured.samples_per_second
        cell |= {"lost": dataclasses.astuple(measured.lost), "step_seconds": measured.step.value}
        cell["timeline"] = restart_timeline(record)
    calm = (turns[0]["span"][0], turns[-1]["span"][1]) if turns else (0, 0)
    phases = [calm, (marks(record)[0], record["ended"])] if record["saves"] else []
    return cell | {
        "failures": [],
        "disturbed": disturbances(record),
        "title": record["title"],
        "work": record["work"],
        "logs_loss": any("mean_loss" in report for report in record["reports"]),
        "kills": len(record["kills"]) - record["schedule"]["steady"],
        "gap": statistics.fmean(gap for _, gap in record["schedule"]["kills"] if gap),
        "with_kills": ratio(killed, reference_rate(blocks, ranks * batch)),
        "plain_step_seconds": statistics.fmean(step for block in blocks for step in block),
        "checkpoints": record["checkpoints"],
        "saves": [sum(first < each < last for each in record["saves"]) for first, last in phases],
        "overdue": sum(kill["overdue"] for kill in record["kills"]),
        **recovery(record, ranks=ranks),
    }
