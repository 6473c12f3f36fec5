"""The part `checkpoint`: what checkpoints cost one rank that trains a GPT of 1.3 billion weights with AdamW."""

import shutil
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median

from bench.gpu.jobs import LONG, Job, Run, started
from bench.gpu.tables import FAILED, head, line

SYSTEMS = {"coxless": "`DataParallel`", "async_save": "`async_save`"}
SPAN = 3
"""The steps over which a pause may be spread: that which ends at the checkpoint's position, and the next two."""


def checkpoint(
    run: Run, interval: int, checkpoints: int, model: str = "gpt-large", systems: Iterable[str] = SYSTEMS
) -> Iterator[str]:
    title = (
        f"A checkpoint every {interval} steps. The pause is what the {SPAN} steps around it take beyond the median "
        "step. *Before* is the same for the steps since the last pause, in which a system prepares its memory or "
        "writes. The training never waits for the disk:"
    )
    yield from head(title, "system", "state, GB", "step, ms", "checkpoint", "pause, s", "before, s")
    with started(run, [(system, model, 1) for system in systems], interval=interval) as jobs:
        for job in jobs:
            yield from _rows(job, interval, checkpoints)
            job.end()  # in its last write
            shutil.rmtree(Path(job.place.folder, "checkpoints"), ignore_errors=True)


def _rows(job: Job, interval: int, checkpoints: int) -> Iterator[str]:
    job.ask("train", 1, False, seconds=LONG)  # it loads the kernels, and makes the moments
    size, made, rounds = job.ask("state_bytes"), 1, []
    for number in range(1, checkpoints + 1):
        before = job.ask("each", number * interval - 1 - made, seconds=LONG)
        job.ask("await_checkpoint", seconds=LONG)
        around = job.ask("each", SPAN, seconds=LONG)
        made = number * interval - 1 + SPAN
        if before and around:
            rounds.append((before[0], around[0]))
    system = SYSTEMS[job.place.system]
    if size and rounds:
        usual = median(step for before, _ in rounds for step in before)
        for number, (earlier, during) in enumerate(rounds, start=1):
            lost = (f"{beyond(usual, each):.2f}" for each in (during, earlier))
            yield line(system, f"{size[0] / 1e9:.1f}", f"{usual * 1e3:.0f}", number, *lost)
    if job.has_failed:
        yield line(system, "", "", len(rounds) + 1, FAILED, FAILED)


def beyond(usual: float, steps: Sequence[float]) -> float:
    return sum(steps) - usual * len(steps)
