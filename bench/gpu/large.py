"""The part `large`: a step, a kill with the rank's return, and a checkpoint, with 40 GB of state on each rank."""

import time
from collections.abc import Iterator

from bench.gpu.checkpoint import checkpoint
from bench.gpu.jobs import LONG, Run, ask_all, started
from bench.gpu.steps import blocks_of, milliseconds
from bench.gpu.tables import FAILED, head, line, paired

MODEL, VICTIM = "gpt-huge", 1


def large(run: Run, seconds: float, interval: int, checkpoints: int) -> Iterator[str]:
    yield from _step(run, seconds)
    yield from _kill(run)
    yield from checkpoint(run, interval, checkpoints, MODEL, ["coxless"])


def _step(run: Run, seconds: float) -> Iterator[str]:
    yield from head("One rank, with clipping:", "plain, ms", "coxless / plain", "plain, GiB", "coxless, GiB")
    with started(run, [("torch", MODEL, 1), ("coxless", MODEL, 1)]) as jobs:
        ask_all(jobs, "train", 5, True, seconds=LONG)
        plain, ours = blocks_of(jobs, seconds)
        yield line(milliseconds(plain), paired(ours, plain), *map(_gibibytes, ask_all(jobs, "peak", True)))


def _kill(run: Run) -> Iterator[str]:
    title = (
        "One of two ranks is killed, and started again. Each time is the survivor's: from the kill to its next update, "
        "and for the step in which it sends its state. The peak is that of either rank in that step:"
    )
    columns = "step of two, s", "after the kill, s", "step with the transfer, s", "peak, GiB", "states afterwards"
    yield from head(title, *columns)
    with started(run, [("coxless", MODEL, 2)], loses_a_rank=True) as (job,):
        job.ask("train", 1, False, seconds=LONG)
        step, pause = job.ask("train", 1, False, seconds=LONG), job.ask("lose", VICTIM, dead=VICTIM)
        job.restart(VICTIM)
        job.send("regain")
        job.answers(time.monotonic() + LONG, dead=1 - VICTIM)  # it has its model
        back, sums = job.answers(time.monotonic() + LONG), job.ask("checksum")
    if step and pause and back and sums:
        times = (f"{each:.1f}" for each in (max(step), pause[0], back[1 - VICTIM][0]))
        yield line(*times, _gibibytes([peak for _, peak in back]), "equal" if sums[0] == sums[1] else "different")
    else:
        yield line(*[FAILED] * len(columns))


def _gibibytes(peaks: list[int] | None) -> str:
    return f"{max(peaks) / 2**30:.1f}" if peaks else FAILED
