"""The part `phases`: where a step of one rank spends its time, on the GPU's clock."""

from collections.abc import Iterator, Sequence
from statistics import fmean

from bench.gpu.jobs import LONG, Run, ask_all, started
from bench.gpu.steps import TITLES
from bench.gpu.tables import FAILED, head, line

SYSTEMS = {"torch": "plain", "nan_check": "plain, with a check for NaN", "coxless": "`DataParallel`"}
STEPS, ROUNDS = 10, 4


def phases(run: Run, models: Sequence[str]) -> Iterator[str]:
    title = (
        f"One rank, with clipping. Mean milliseconds in {STEPS * ROUNDS} steps, between events on the GPU's stream, so "
        "with the time in which it waits for the host. Brackets hold the host's time for the same code:"
    )
    columns = "passes and clipping", "until the update", "update", "until the next pass"
    yield from head(title, "model", "system", "step", *columns)
    for model in models:
        with started(run, [(system, model, 1) for system in SYSTEMS]) as jobs:
            ask_all(jobs, "train", 8, True, seconds=LONG)
            rounds = [[job.ask("phases", STEPS) for job in jobs] for _ in range(ROUNDS)]
        for system, answers in zip(SYSTEMS.values(), zip(*rounds, strict=True), strict=True):
            cells = _cells([step for answer in answers for step in answer[0]]) if all(answers) else [FAILED] * 5
            yield line(TITLES[model], system, *cells)


def _cells(steps: Sequence[Sequence[Sequence[float]]]) -> list[str]:
    means = [[fmean(clock) * 1e3 for clock in zip(*phase, strict=True)] for phase in zip(*steps, strict=True)]
    return [f"{sum(device for device, _ in means):.1f}", *(f"{device:.1f} ({host:.1f})" for device, host in means)]
