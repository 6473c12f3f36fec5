"""`python -m examples.finetune`: fine-tunes without faults and then with kills, and compares the two."""

import sys
import time
from importlib.util import find_spec
from pathlib import Path

import click
from examples.finetune.demo import Plan, run


@click.command()
@click.option("--model", default="distilbert/distilgpt2", show_default=True, help="A GPT-2 on the hub, or a folder.")
@click.option(
    "--every",
    default=8,
    show_default=True,
    type=click.IntRange(min=2),
    help="Updates between two of the 6 evaluations.",
)
@click.option("--limit", default=1800, show_default=True, help="Seconds after which a job is given up.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="An empty folder for all output.  [default: a new one below out/]",
)
def main(model: str, every: int, limit: int, out: Path | None) -> None:
    """Three ranks fine-tune a language model with LoRA through the Trainer of transformers. Two are killed.

    Exits with 1 when a claim does not hold.
    """
    if missing := [name for name in ("transformers", "accelerate", "peft", "matplotlib") if find_spec(name) is None]:
        raise click.UsageError(f"{missing[0]} is not installed: pip install 'coxless[demo-finetune]'")
    folder = out or Path("out") / "finetune" / time.strftime("%Y%m%d-%H%M%S")
    folder.mkdir(parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise click.UsageError(f"{folder} is not empty")
    sys.exit(0 if run(Plan(folder, model, every, limit)) else 1)


if __name__ == "__main__":
    main()
