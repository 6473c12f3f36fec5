"""The script of `make demo`: shows a property test, a failure trace, a conformance test, and training through kills.

The first three parts run the commands that they print. Exits with 1 when a claim does not hold.
"""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import click
from examples.checks import Check, recorded, show
from examples.digits.__main__ import RECORD, run
from examples.digits.history import read
from examples.digits.schedule import Kill, Plan
from rich.console import Console

TRACE, PICTURE, REPORT = "naive.itf.json", "naive.svg", "report.html"
FAULTS = "--ranks 2 --crashes 1 --restarts 1"
KILLS = (Kill("collective", 42, 1, "early"), Kill("collective", 120, 2, "never"))
PLAN = Plan(ranks=3, steps=200, kills=KILLS, step_time=0.01)
LIMIT = 600  # seconds until a hung training is aborted


def explain(console: Console, title: str, text: str) -> None:
    console.print(f"\n[bold]{title}[/]\n{text}\n")


def command(console: Console, folder: Path, line: str, *, shown: str = "", code: int = 0) -> str:
    """Run `coxless` with the arguments in `line`, in `folder`, and return its standard output.

    The lines that match the regular expression `shown` are printed. An exit code other than `code` ends the demo.
    """
    console.print(f"  $ coxless {line}", style="cyan", soft_wrap=True)
    arguments = [sys.executable, "-m", "coxless", *line.split()]
    done = subprocess.run(arguments, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode != code:
        sys.exit(f"{done.stdout}{done.stderr}The command has exited with {done.returncode}, and not with {code}.")
    for each in done.stdout.splitlines():
        if shown and re.match(shown, each):
            console.print(f"  {each}", markup=False, soft_wrap=True)
    return done.stdout


def break_the_naive_design(console: Console, folder: Path) -> None:
    explain(
        console,
        "1. Hypothesis breaks the naive design",
        "In that design the ranks wait for all who have a heartbeat, pick a winner, and let it increment a counter. "
        "Hypothesis tries orders of their store calls, with a crash and a restart, and shrinks a run that fails.",
    )
    command(console, folder, f"hypothesis naive {FAULTS} --seed 1 -o {TRACE}", shown=r".* is violated| +\d", code=1)
    command(console, folder, f"picture {TRACE} -o {PICTURE}")


def replay_its_trace(console: Console, folder: Path) -> str:
    explain(
        console,
        "2. Its trace is replayed on a real TCPStore",
        "The same calls go to a real store, in the same order, and do real damage.",
    )
    return command(console, folder, f"replay {TRACE} --quiet", shown="Seen on the store")


def compare_model_and_library(console: Console, folder: Path, replayed: str) -> None:
    explain(
        console,
        "3. The same faults leave our protocol and library in agreement",
        "The replay has also run that order on our protocol, which the commands call hardened:",
    )
    console.print(*(f"  {each}" for each in replayed.splitlines() if "same schedule" in each), soft_wrap=True)
    console.print(
        "\nNow Hypothesis attacks our protocol with crashes and restarts. The library takes every step on a real "
        "TCPStore, and has to do exactly what the model does.\n"
    )
    line = f"hypothesis {FAULTS} --seed 1 --target tcp --max-examples 10"
    command(console, folder, line, shown="examples|injected|The search")


def train_through_kills(console: Console, folder: Path) -> list[Check]:
    explain(
        console,
        "4. Ranks train through a kill",
        "Three ranks learn handwritten digits. Rank 1 is killed, restarts, and gets the model from the others. "
        "Later rank 2 is killed for good, and two ranks finish the training.",
    )
    training = folder / "training"
    training.mkdir()
    PLAN.save(training / "plan.json")
    ended = run(PLAN, training, LIMIT, console)
    history = read(training, PLAN)
    if not ended or not history.decisions:
        sys.exit(f"The training has failed. The ranks' output is in {training / 'output.log'}")
    from examples.digits.verdict import checks  # it imports torch, which the parts above do not need

    return [*checks(history, training, accuracy=0.95), recorded(training / RECORD)]


@click.command()
@click.option(
    "--out", type=click.Path(path_type=Path, file_okay=False), help="An empty or new folder; else one below out/."
)
def main(out: Path | None) -> None:
    """Run the demo: a property test, a failure trace, a conformance test, and training through kills."""
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # the demo is the same everywhere
    folder = out or Path("out", "demo", time.strftime("%Y%m%d-%H%M%S"))
    folder.mkdir(parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise click.UsageError(f"{folder} is not empty: give another folder to --out")
    console = Console(highlight=False)
    console.print(f"The commands below run in {folder}", markup=False, soft_wrap=True)
    break_the_naive_design(console, folder)
    compare_model_and_library(console, folder, replay_its_trace(console, folder))
    holds = show(train_through_kills(console, folder), console)
    command(console, folder, f"report training/{RECORD} -o {REPORT}")
    print(f"\nA picture of the naive design's failure: {(folder / PICTURE).resolve()}")
    print(f"A report on the training:                {(folder / REPORT).resolve()}")
    sys.exit(0 if holds else 1)


if __name__ == "__main__":
    main()
