"""Compares the log of the elastic script under faults with that of the unmodified script without any."""

import signal
from collections.abc import Iterator, Sequence
from itertools import pairwise

from bench.soak.history import Line

RANKS, BATCHES = 3, 7
"""The latter in each data epoch."""
EVERY = 10
"""So many steps may be lost when all ranks die."""
STALL = 120.0
"""Seconds without a new step after which the job counts as stuck."""
ENDINGS = {(0, None), (128 + signal.SIGTERM, None), (None, signal.SIGTERM), (None, signal.SIGKILL)}
"""The pairs of exit code and signal with which a rank may end."""


def steps_of(lines: Sequence[Line]) -> list[Line]:
    return [line for line in lines if line["event"] == "step"]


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


def rollbacks(lines: Sequence[Line]) -> list[int]:
    """For each time that rank 0 went back, the number of completed steps that it made again."""
    steps = [line["step"] for line in steps_of(lines) if line["rank"] == 0]
    return [before - after for before, after in pairwise(steps) if after <= before]


def stalls(lines: Sequence[Line]) -> list[float]:
    """The seconds from each step to the next one that had never been reached."""
    first: dict[int, float] = {}
    for line in steps_of(lines):
        first.setdefault(line["step"], line["t"])
    return [after - before for before, after in pairwise(first.values())]


def violations(lines: Sequence[Line], plain: Sequence[Line], events: Sequence[Line]) -> dict[str, list[str]]:
    """The violations by check. events: those of `coxless run --events`."""
    exits = [event for event in events if event["event"] == "rank_exited"]
    found = {
        "as the unmodified script": list(same_bits(lines, plain)),
        # One more: a rank begins a step before the savepoint of that step is committed.
        "bounded rollback": [f"{lost} steps were made again" for lost in rollbacks(lines) if lost > EVERY + 1],
        "progress": [f"no new step for {seconds:.0f} s" for seconds in stalls(lines) if seconds > STALL],
        "all end well": [str(each) for each in exits if (each.get("code"), each.get("signal")) not in ENDINGS],
    }
    return {name: wrong for name, wrong in found.items() if wrong}
