"""`python -m examples.text`: trains while ranks are killed, and then the whole job, and checks the result."""

import sys
import time
from pathlib import Path

import click


@click.command()
@click.option("--ranks", default=3, show_default=True, type=click.IntRange(min=2), help="The number of ranks.")
@click.option("--updates", default=600, show_default=True, type=click.IntRange(min=20), help="Updates to train.")
@click.option(
    "--every", default=100, show_default=True, type=click.IntRange(min=4), help="Updates between two checkpoints."
)
@click.option("--limit", default=1800, show_default=True, help="Seconds after which a start of the job is given up.")
@click.option(
    "--compare/--no-compare", default=True, show_default=True, help="Run the job without faults first, to compare."
)
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    help="An empty folder for all output.  [default: a new one below out/]",
)
def main(ranks: int, updates: int, every: int, limit: int, compare: bool, out: Path | None) -> None:
    """Train a small language model while ranks are killed, and then the whole job, and check the result.

    Exits with 1 when a claim does not hold.
    """
    folder = out or Path("out") / "text" / time.strftime("%Y%m%d-%H%M%S")
    folder.mkdir(parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise click.UsageError(f"{folder} is not empty")
    from examples.text.demo import Plan, run  # this imports torch, which takes seconds

    sys.exit(0 if run(Plan(folder, ranks, updates, every, limit, compare)) else 1)


if __name__ == "__main__":
    main()
