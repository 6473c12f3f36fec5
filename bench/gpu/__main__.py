"""The command: `python -m bench.gpu`."""

import sys
import time
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import click
import torch

from bench import command_line, gpu, print_and_save, provenance
from bench.gpu.checkpoint import SPAN, checkpoint
from bench.gpu.jobs import Run
from bench.gpu.kill import kill
from bench.gpu.large import large
from bench.gpu.phases import phases
from bench.gpu.steps import TITLES, host, steps

PARTS = "host", "steps", "phases", "kill", "checkpoint", "large"


@click.command(help=gpu.__doc__)
@click.argument("parts", nargs=-1, type=click.Choice(PARTS))
@click.option("--torchft", default=sys.executable, help="The Python that has torchft.  [default: this one]")
@click.option("--model", "models", type=click.Choice(list(TITLES)), multiple=True, help="To time.  [default: all]")
@click.option("--ranks", "sizes", type=click.IntRange(1, 2), multiple=True, help="Of `steps`.  [default: both]")
@click.option("--seconds", default=6.0, show_default=True, help="For the blocks of one row, unless three take longer.")
@click.option("--kills", type=click.IntRange(1), default=2, show_default=True, help="For each system.")
@click.option("--checkpoints", type=click.IntRange(1), default=2, show_default=True, help="For each system.")
@click.option("--interval", type=click.IntRange(SPAN + 1), default=30, show_default=True, help="Of checkpoints.")
@click.option("--device", type=click.Choice(["cuda", "cpu"]), default="cuda", help="With cpu it only tests itself.")
@click.option("--tiny", is_flag=True, help="Shrink the models, to test the benchmark.")
@click.option("--commit", default="unknown", help="The commit to name, in a copy of the project without git.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(
    parts: tuple[str, ...],
    torchft: str,
    models: tuple[str, ...],
    sizes: tuple[int, ...],
    seconds: float,
    kills: int,
    checkpoints: int,
    interval: int,
    device: str,
    tiny: bool,
    commit: str,
    out: Path,
) -> None:
    gpus = torch.cuda.device_count() if device == "cuda" and set(parts) != {"host"} else 0
    if device == "cuda" and set(parts) != {"host"} and not gpus:
        raise click.ClickException("torch finds no GPU. The part `host` needs none")
    origin = provenance(command_line("bench.gpu")).replace("commit unknown", f"commit {commit}")
    (logs := out / "gpu-logs").mkdir(parents=True, exist_ok=True)
    run = Run(device, gpus, tiny, torchft, logs)
    tables: dict[str, Iterator[str]] = {
        "host": host(run, seconds),
        "steps": steps(run, models or list(TITLES), sorted(set(sizes or (1, 2))), seconds),
        "phases": phases(run, models or list(TITLES)),
        "kill": kill(run, kills),
        "checkpoint": checkpoint(run, interval, checkpoints),
        "large": large(run, seconds, interval, checkpoints),
    }
    for part in dict.fromkeys(parts or PARTS):
        began = time.monotonic()
        hardware = f", with {gpus} {torch.cuda.get_device_name()}" if gpus and part != "host" else ""
        print_and_save(chain([f"{origin}{hardware}."], tables[part]), out / f"gpu-{part}.md")
        click.echo(f"({part} took {time.monotonic() - began:.0f} s)\n", err=True)
        run.hung.clear()
    if run.failures:
        raise click.ClickException(f"these jobs have failed: {', '.join(run.failures)}. Their logs are in {logs}")


if __name__ == "__main__":
    main()
