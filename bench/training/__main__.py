"""The command: `python -m bench.training`."""

import os
import sys
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

import click

from bench import command_line, print_and_save, provenance, training
from bench.advance import numbers
from bench.training import blocks as in_blocks
from bench.training import jobs
from coxless.launcher.torch_environment import MALLOC


def line(cells: Sequence[object]) -> str:
    return "| " + " | ".join(map(str, cells)) + " |"


def head(title: str, columns: Sequence[str]) -> list[str]:
    return ["", title, "", line(columns), "|---" * len(columns) + "|"]


@click.command(help=training.__doc__)
@click.option("--pairs", type=click.IntRange(0), default=10, show_default=True, help="Pairs of jobs.")
@click.option("--steps", type=click.IntRange(1), default=1000, show_default=True, help="Steps of each job.")
@click.option("--ranks", default="2", show_default=True, help="Numbers of ranks in the second table.")
@click.option("--models", default=",".join(in_blocks.MODELS), show_default=True, help="Sizes, in parameters.")
@click.option("--batch-norm", default="0,1", show_default=True, help="0: without, 1: with BatchNorm.")
@click.option("--blocks", type=click.IntRange(0), default=16, show_default=True, help="Blocks of each method.")
@click.option("--seconds", default=0.2, show_default=True, help="How long one block of DDP takes, about.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(
    pairs: int, steps: int, ranks: str, models: str, batch_norm: str, blocks: int, seconds: float, out: Path
) -> None:
    def lines() -> Iterator[str]:
        yield f"{provenance(command_line('bench.training'))}, one thread for each rank."
        if pairs:
            yield from head("A script under `coxless run` and under torchrun, with default settings:", jobs.COLUMNS)
            yield line(jobs.compare(pairs, steps))
        if blocks:
            title = "Without launchers, and with our scheduling policy and settings of malloc for DDP too:"
            yield from head(title, in_blocks.COLUMNS)
            for size, model, normalized in product(numbers(ranks), models.split(","), numbers(batch_norm)):
                yield line(in_blocks.compare(in_blocks.Case(model, bool(normalized), size), blocks, seconds))

    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    print_and_save(lines(), out / "training.md")


if __name__ == "__main__":
    if not MALLOC.keys() <= os.environ.keys():  # as `coxless run` does. glibc reads them once, and the ranks are forks
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], MALLOC | os.environ)
    main()
