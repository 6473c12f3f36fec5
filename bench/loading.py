"""What `Batches` costs beside a plain DataLoader: the time from one batch to the next.

Both load the same dataset with as many workers, in blocks that take turns. Nothing else is computed, so the loading is
what the time is spent on. The ratio of two neighbouring blocks is what counts.

*Images* have random augmentation, *rows* cost almost nothing to load, and *tensors* are a TensorDataset, which
`Batches` indexes in one call. The row of images without workers varies between runs, as glibc trims its heap between
batches. `MALLOC_TRIM_THRESHOLD_=100000000 MALLOC_MMAP_THRESHOLD_=30000000` closes the gap.
"""

import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import torch
from torch.utils.data import DataLoader, Dataset, TensorDataset

from bench import command_line, provenance
from bench.advance import numbers
from bench.barriers.report import spread
from coxless.training import Batches, Step

BATCH = 64
WARM_UP = 8
"""Batches before each block. They were loaded while the other method was measured."""


class Images(Dataset[Any]):  # type: ignore[misc]  # torch's types are not followed
    """Images of 128 x 128 pixels, cut out and mirrored at random."""

    def __init__(self) -> None:
        self.pixels = torch.randint(0, 256, (64, 3, 160, 160), dtype=torch.uint8)

    def __len__(self) -> int:
        return 1_000_000

    def __getitem__(self, number: int) -> tuple[torch.Tensor, int]:
        left, top, mirrored = torch.randint(0, 32, (3,)).tolist()
        image = self.pixels[number % 64, :, top : top + 128, left : left + 128].float().div_(255)
        return image.flip(2) if mirrored % 2 else image, number % 10


class Rows(TensorDataset):  # type: ignore[misc]  # torch's types are not followed
    """As `tensors`, but the user's own class: its samples are loaded one by one. Here everything else shows."""


def tensors(kind: type[TensorDataset] = TensorDataset) -> Dataset[Any]:
    """Rows of eight numbers, which cost next to nothing."""
    return kind(torch.randn(1_000_000, 8), torch.zeros(1_000_000))


DATASETS: dict[str, Callable[[], Dataset[Any]]] = {"images": Images, "tensors": tensors, "rows": partial(tensors, Rows)}


def plain(dataset: Dataset[Any], workers: int) -> Iterator[object]:
    loader = DataLoader(dataset, BATCH, shuffle=True, num_workers=workers, persistent_workers=workers > 0)
    while True:
        yield from loader


def by_position(dataset: Dataset[Any], workers: int) -> Iterator[object]:
    batches, position = Batches(dataset, batch_size=BATCH, num_workers=workers), 0
    alone: Any = SimpleNamespace(index=0, participants=[0])
    while True:
        yield batches(Step(position, alone))
        position += 1


METHODS = {"DataLoader": plain, "Batches": by_position}


def seconds_of(loader: Iterator[object], count: int) -> float:
    """How long a batch takes.

    As in a training loop, a batch is there until the next one is loaded. If it was not, the C library would give its
    memory back to the system now and then, and to get it again takes longer than the images do.
    """
    batch = None
    for _ in range(WARM_UP):
        batch = next(loader)
    began = time.perf_counter()
    for _ in range(count):
        batch = next(loader)
    taken = time.perf_counter() - began
    del batch
    return taken / count


def compare(name: str, workers: int, blocks: int, seconds: float) -> str:
    """One line of the table."""
    dataset = DATASETS[name]()
    loaders = {method: load(dataset, workers) for method, load in METHODS.items()}
    count = max(WARM_UP, round(seconds / statistics.median(seconds_of(loaders["DataLoader"], 20) for _ in range(3))))
    taken: dict[str, list[float]] = {method: [] for method in METHODS}
    for block in range(blocks):
        for method in METHODS if block % 2 else reversed(METHODS):
            taken[method].append(seconds_of(loaders[method], count))
    ratios = [mine / theirs for mine, theirs in zip(taken["Batches"], taken["DataLoader"], strict=True)]
    cells = [name, workers, *(f"{statistics.median(taken[method]) * 1e3:.2f}" for method in METHODS), spread(ratios)]
    return "| " + " | ".join(map(str, cells)) + " |"


@click.command(help=__doc__)
@click.option("--datasets", default=",".join(DATASETS), show_default=True, help="What is loaded.")
@click.option("--workers", default="0,1,2", show_default=True, help="Numbers of workers.")
@click.option("--blocks", default=40, show_default=True, help="Blocks of each method.")
@click.option("--seconds", default=0.5, show_default=True, help="How long one block takes, about.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(datasets: str, workers: str, blocks: int, seconds: float, out: Path) -> None:
    torch.set_num_threads(1)
    out.mkdir(parents=True, exist_ok=True)
    lines = [
        f"{provenance(command_line('bench.loading'))}, with batches of {BATCH} samples.",
        "",
        "| dataset | workers | DataLoader, ms | Batches, ms | times as long (95 % interval) |",
        "|---|---|---|---|---|",
    ]
    click.echo("\n".join(lines))
    for name in datasets.split(","):
        for number in numbers(workers):
            lines.append(compare(name, number, blocks, seconds))
            click.echo(lines[-1])
            (out / "loading.md").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
