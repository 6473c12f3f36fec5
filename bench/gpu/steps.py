"""The parts `host` and `steps`: the systems train in short blocks, and take turns."""

import time
from collections.abc import Iterator, Sequence
from statistics import fmean

from bench.gpu.jobs import LONG, Job, Run, ask_all, started
from bench.gpu.tables import FAILED, head, line, paired

TITLES = {"gpt2": "GPT-2 124M", "resnet50": "ResNet-50", "lora": "LoRA on 1 B"}
SYSTEMS = "torch", "coxless", "torchft"
BLOCK = 0.3
"""The seconds of a block, unless two steps take longer."""
ROUNDS = 3
"""The fewest blocks of each system."""


def blocks_of(jobs: Sequence[Job], seconds: float) -> list[list[float]]:
    """The seconds of a step in each block of each job, after about `seconds` in all. A job that fails has none."""
    end = time.monotonic() + seconds
    first = next(filter(None, (job.ask("block", 1) for job in jobs)), [BLOCK])
    steps = max(2, round(min(BLOCK, seconds / 10) / max(first)))
    blocks: dict[Job, list[float]] = {job: [] for job in jobs}
    rounds = 0
    while (rounds < ROUNDS or time.monotonic() < end) and not all(job.has_failed for job in jobs):
        for job in reversed(jobs) if rounds % 2 else jobs:
            blocks[job].append(max(job.ask("block", steps) or [0.0]))
        rounds += 1
    return [[] if job.has_failed else blocks[job] for job in jobs]


def milliseconds(blocks: Sequence[float]) -> str:
    return f"{fmean(blocks) * 1e3:.1f}" if blocks else FAILED


def host(run: Run, seconds: float) -> Iterator[str]:
    title = "Two ranks on the CPU, with AdamW and clipping. `DataParallel` also reports its loss:"
    yield from head(title, "tensors", "DDP, ms", "coxless, ms", "coxless / DDP")
    with started(
        run, [(system, model, 2) for model in ("300", "1000") for system in SYSTEMS[:2]], device="cpu"
    ) as jobs:
        ask_all(jobs, "train", 5, True)
        for pair in (jobs[:2], jobs[2:]):
            plain, ours = blocks_of(pair, seconds)
            yield line(pair[0].place.model, milliseconds(plain), milliseconds(ours), paired(ours, plain))


def steps(run: Run, models: Sequence[str], sizes: Sequence[int], seconds: float) -> Iterator[str]:
    """One table, so that each row is complete as soon as its jobs have ended."""
    title = (
        "Plain is torch alone for one rank, and DDP for two. The timed steps clip their gradients, on `DataParallel` "
        "after `step.report()` and `step.average()`. Of two figures, the second is for such a step, and the first for "
        "one without all three:"
    )
    times = "plain, ms", "coxless / plain", "torchft / plain"
    yield from head(title, "model", "ranks", *times, "plain, GiB", "peak memory / plain", "waits", "plain, waits")
    for model in models:
        with started(run, [(system, model, size) for size in sizes for system in SYSTEMS]) as jobs:
            for size in sizes:
                yield from _rows([job for job in jobs if job.place.size == size], seconds)


def _rows(jobs: Sequence[Job], seconds: float) -> Iterator[str]:
    """The rows of one model and number of ranks. The jobs are then ended, which frees their memory."""
    model, size = jobs[0].place.model, jobs[0].place.size
    rows = [[TITLES[model], size, *_times_and_memory(jobs, seconds)]]
    if model == "gpt2":
        yield line(*rows.pop(), "", "")  # the profiler would slow the compiled steps down
        ask_all(jobs, "compile")
        rows.append([f"{TITLES[model]}, compiled", size, *_times_and_memory(jobs, seconds)])
    jobs[2].end()
    (plain, ours), (plain_clipped, ours_clipped) = (ask_all(jobs[:2], "waits", clips) for clips in (False, True))
    yield line(*rows[0], f"{_waits(ours)}; {_waits(ours_clipped)}", f"{_waits(plain)}; {_waits(plain_clipped)}")
    for job in jobs:
        job.end()


def _times_and_memory(jobs: Sequence[Job], seconds: float) -> list[str]:
    ask_all(jobs, "train", 3, False, seconds=LONG)  # DDP rebuilds its buckets in the second step
    bare = ask_all(jobs[:2], "peak", False)
    ask_all(jobs, "train", 1, True)
    plain, ours, torchft = blocks_of(jobs, seconds)
    clipped = ask_all(jobs[:2], "peak", True)
    peaks = [[max(each or [0]) for each in pair] for pair in (bare, clipped)]
    gibibytes = "; ".join(f"{theirs / 2**30:.2f}" if theirs else "-" for theirs, _ in peaks)
    memory = "; ".join(f"{mine / theirs:.3f}" if mine and theirs else "-" for theirs, mine in peaks)
    return [milliseconds(plain), paired(ours, plain), paired(torchft, plain), gibibytes, memory]


def _waits(ranks: Sequence[dict[str, float]] | None) -> str:
    """The waits of the rank that has most."""
    if ranks is None:
        return FAILED
    most = max(ranks, key=lambda ways: sum(ways.values()))
    ways = ", ".join(f"{count:g} {way}" for way, count in sorted(most.items()))
    return f"{sum(most.values()):g}" + (f" ({ways})" if ways else "")
