"""Trains train.py in two replicas of two ranks, kills one rank, and compares the result with a single process."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

from coxless.stores.server import start_server
from coxless.training import batch_at, whole_weights

# isort: split
import torch
from examples.checks import Check, show
from examples.sharded import train
from examples.text.job import Job
from examples.text.train import Text, Writer, read, write
from rich.console import Console

UPDATES, KILL_AT, VICTIM = 150, 20, 3
LIMIT = 900.0
"""The seconds after which the job is given up."""
_UPDATE = re.compile(r"update (\d+): loss [\d.]+, and (\d+) ranks")


def run(folder: Path, console: Console) -> tuple[list[int], list[tuple[int, int]]]:
    """Run the job through its kill. Returns the launchers' exit codes, and the position and size of each attempt."""
    attempts: list[tuple[int, int]] = []
    with ExitStack() as stack:
        flags = f"--sharded --store {stack.enter_context(start_server()).address} --run-id demo --nnodes 2 --ranks 2"
        script = ["-m", train.__name__, "--folder", str(folder / "checkpoints"), "--updates", str(UPDATES)]
        pool = stack.enter_context(ThreadPoolExecutor(2))
        lines = [[*flags.split(), "--backoff", "0", "--node-rank", str(each), *script] for each in (0, 1)]
        jobs = [stack.enter_context(Job(lines[each], recording=folder / str(each), limit=LIMIT)) for each in (0, 1)]

        def follow(job: Job) -> int:
            for line in job.lines():
                if found := _UPDATE.search(line):
                    attempts.append((int(found[1]), int(found[2])))
                    if attempts[-1] == (KILL_AT, 4):
                        jobs[1].kill_rank(VICTIM % 2)
                    if attempts[-1][0] % 10 and attempts[-1][1] == attempts[-2:][0][1]:
                        continue
                console.print(line, markup=False, highlight=False, soft_wrap=True)
            return job.wait()

        return list(pool.map(follow, jobs)), attempts


def alone(text: Text) -> Writer:
    """Train the same model in this process, without coxless."""
    model = train.build(text)
    optimizer = train.optimizer_of(model)
    for position in range(UPDATES):
        optimizer.zero_grad()
        rows = batch_at(position, samples=len(text.windows), batch_size=train.BATCH)
        train.loss_of(model, text.windows[rows]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    return model


def checks(attempts: list[tuple[int, int]], loss: float, loss_alone: float) -> list[Check]:
    """Return the demo's claims. `attempts` is from `run`, and the losses are on held-out text."""
    sizes = [(size, len(list(same))) for size, same in groupby(size for _, size in attempts)]
    positions = [position for position, _ in attempts]
    return [
        Check(
            "the other replica went on, and the killed one came back",
            [size for size, _ in sizes] == [4, 2, 4],
            ", then ".join(f"{count} steps on {size} ranks" for size, count in sizes),
        ),
        Check(
            "no update was lost",
            positions == sorted(positions) and set(positions) == set(range(1, UPDATES)),
            f"{len(positions) - len(set(positions))} attempt(s) repeated",
        ),
        Check(
            "the exported weights are as good as those of a single process",
            abs(loss - loss_alone) < 1e-3,
            f"loss {loss:.4f} and {loss_alone:.4f} on held-out text",
        ),
    ]


def main() -> None:
    console, text = Console(), read()
    model = train.build(text)
    with TemporaryDirectory(prefix="coxless-sharded-") as folder:
        codes, attempts = run(Path(folder), console)
        if any(codes):
            sys.exit(f"the launchers have ended with the codes {codes}")
        model.load_state_dict(whole_weights(Path(folder, "checkpoints")))
    console.print(f"\nThe model writes:\n\n{write(model, text.characters, 200)}\n", markup=False, highlight=False)
    console.print("The same training in a single process …")
    plain = alone(text)
    with torch.no_grad():
        losses = [train.loss_of(each, text.held_out).item() for each in (model, plain)]
    sys.exit(not show(checks(attempts, *losses), console))
