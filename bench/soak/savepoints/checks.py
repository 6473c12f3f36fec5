"""Compares the log of the tracked script with the unmodified script's, and with what the launcher says of it."""

import bisect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from bench.soak.history import Line

RANKS, BATCHES = 3, 7
"""The latter in each data epoch."""
STALL = 120.0
"""Seconds without a new step after which the job counts as stuck."""
PHASE = {"launch": 1.0, "writing": 0.03, "track": 0.15, "end": 0.3}
"""About how many seconds a phase takes. All but the first begin with this line of the log; "track" is a resume."""


@dataclass
class Start:
    """One run of the script on all ranks."""

    events: list[Line] = field(default_factory=list)
    """Up to the next start."""
    lines: list[Line] = field(default_factory=list)

    def of(self, *names: str) -> list[Line]:
        return [each for each in (*self.events, *self.lines) if each["event"] in names]

    def first_steps(self) -> dict[int, int]:
        """For each rank that has come so far, the steps that were behind it at its first step, or at the end."""
        return {line["rank"]: line["step"] for line in reversed(self.of("step", "end"))}


def starts_of(lines: Sequence[Line], events: Sequence[Line]) -> list[Start]:
    """A line names its start by the time at which the last rank entered it. An event belongs to the latest start."""
    times = sorted({line["start"] for line in lines})
    starts = [Start() for _ in times]
    for line in lines:
        starts[bisect.bisect_left(times, line["start"])].lines.append(line)
    for event in events:
        starts[max(bisect.bisect_right(times, event["time"]) - 1, 0)].events.append(event)
    return starts


def same_bits(lines: Sequence[Line], plain: Sequence[Line]) -> Iterator[str]:
    """Each rank makes each step, and each time with the weights, buffers, batch and variables of the plain script."""
    expected = {(line["rank"], line["step"]): line["digest"] for line in plain}
    digests = [line for line in lines if "digest" in line]
    if sum(line["event"] == "finished" for line in plain) != RANKS:
        yield "the unmodified script did not finish"
        return
    for line in digests:
        if expected.get((line["rank"], line["step"])) != line["digest"]:
            yield f"rank {line['rank']} differs from step {line['step']} on (-1: the end)"
            return
    if missing := sorted(expected.keys() - {(line["rank"], line["step"]) for line in digests}):
        yield f"ranks and steps that never came (-1: the end): {missing[:5]}"


def stalls(lines: Sequence[Line]) -> list[float]:
    """The seconds from each step to the next one that had never been reached."""
    first: dict[int, float] = {}
    for line in lines:
        if line["event"] == "step":
            first.setdefault(line["step"], line["t"])
    return [after - before for before, after in pairwise(first.values())]


def resumable(events: Sequence[Line], time: float) -> int:
    """The step of the last savepoint that the launcher of that time has committed or loaded."""
    step = 0
    for event in events:
        if event["time"] <= time and event["event"] in ("savepoint_committed", "checkpoint_loaded", "launcher_ended"):
            step = event.get("position", 0)
    return step


def one_step(starts: Sequence[Start]) -> Iterator[str]:
    for number, start in enumerate(starts):
        if len(set(start.first_steps().values())) > 1:
            yield f"the ranks of start {number} began at the steps {start.first_steps()}"


def last_committed(starts: Sequence[Start], events: Sequence[Line]) -> Iterator[str]:
    for number, start in enumerate(starts):
        if began := {*start.first_steps().values(), *(each["position"] for each in start.of("savepoint_resumed"))}:
            # `track` returns only when the last round of the start before is decided.
            expected = resumable(events, min((line["time"] for line in start.of("tracked")), default=0.0))
            if began != {expected}:
                yield f"start {number} began at {sorted(began)}, and the last savepoint was that of step {expected}"


def checkpoints(starts: Sequence[Start]) -> Iterator[str]:
    """After SIGTERM the next launcher has the last savepoint. After SIGKILL it has the last checkpoint at least."""
    least = committed = 0
    for number, start in enumerate(starts):
        if (began := min(start.first_steps().values(), default=least)) < least:
            yield f"start {number} began at step {began}, though step {least} had to be on the disk"
        for event in start.events:
            if event["event"] in ("savepoint_committed", "checkpoint_loaded"):
                committed = event["position"]
            elif event["event"] == "checkpoint_saved":
                least = event["position"]
            elif event["event"] == "launcher_ended":
                least = committed = max(least, committed) if event["by"] == "term job" else least


def repeated(starts: Sequence[Start]) -> Iterator[str]:
    """A step counts from some time between its update and the first line of the next, so the figure has two bounds."""
    least = most = 0
    failed = False
    for number, start in enumerate(starts):
        told = start.of("savepoint_resumed")
        for event in told:
            low, high = (max(each - event["position"], 0) for each in (least, most))
            if not low <= event["repeated"] <= high:
                yield f"start {number} is said to repeat {event['repeated']} steps, and repeats {low} to {high}"
        if failed and not told and len(start.first_steps()) == RANKS:
            yield f"no event says what start {number} repeats"
        if told:
            least, most, failed = 0, 0, False
        least = max([least, *(line["step"] for line in start.of("step", "end"))])
        most = max([least, most, *(line["steps"] for line in start.of("stepped"))])
        for event in start.of("rank_failed", "launcher_ended"):
            least, most, failed = (least, most, True) if event["event"] == "rank_failed" else (0, 0, False)


def processes(starts: Sequence[Start]) -> Iterator[str]:
    pids = [{line["pid"] for line in start.lines} for start in starts]
    if kept := sum(len(before & after) for before, after in pairwise(pids)):
        yield f"{kept} processes have outlived their start"


def violations(lines: Sequence[Line], plain: Sequence[Line], events: Sequence[Line]) -> dict[str, list[str]]:
    """The violations by check. events: those of `coxless run --events`, with "launcher_ended" between launchers."""
    starts = starts_of(lines, events)
    finished = {line["rank"] for line in starts[-1].of("finished")}
    found = {
        "as the unmodified script": list(same_bits(lines, [line for line in plain if "digest" in line])),
        "all ranks resume one step": list(one_step(starts)),
        "it is the last committed": list(last_committed(starts, events)),
        "no checkpoint is lost": list(checkpoints(starts)),
        "the repeated steps are told": list(repeated(starts)),
        "no false alarm": [each["reason"] for each in events if each["event"] == "resume_differs"],
        "each start has new processes": list(processes(starts)),
        "one start finishes": [f"rank {rank} has not, in the last" for rank in range(RANKS) if rank not in finished],
        "progress": [f"no new step for {seconds:.0f} s" for seconds in stalls(lines) if seconds > STALL],
    }
    return {name: wrong for name, wrong in found.items() if wrong}
