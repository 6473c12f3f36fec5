"""Generated scripts with a sharded model. These run under real launchers, as a check of the simulated ones.

    python -m coxless_traces.simulation.generated.sharded --seed 1 --scripts 5

A script is drawn from the statements whose result does not depend on how the batch is divided. So its reference is a
single rank of plain torch, whoever took part. Each rank notes what it sees, of a DTensor only its own elements.
"""

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import torch

from coxless import hosts
from coxless.stores.server import start_server
from coxless.training import Batches, DataParallel, batch_at
from coxless_traces.simulation.generated import vocabulary as words
from coxless_traces.simulation.generated.history import History, Place, Results, Site, difference, flat
from coxless_traces.simulation.generated.program import Cluster, Injection, Loop, Program, Statement
from coxless_traces.simulation.generated.reference import run_reference
from coxless_traces.simulation.generated.source import source_of, train_of
from coxless_traces.simulation.generated.watched import Job

REPLICAS, SHARDS = 2, 2
PATIENCE = 150.0
"""The seconds after which a job counts as hung."""
_FEATURES = ("unused", "teacher", "tied", "buckets", "float32", "comparisons", "checkpoints")
_PASSES = [name for name in words.PASSES if name not in ("gather", "out of memory")]
_ANYWHERE = ("evaluate", "once", "save in eval mode", "keep", "lower the rate", "shrink the weights", "grow a buffer")
_BEFORE = (*_ANYWHERE, "update the teacher", "freeze a layer")
_AFTER = (*_ANYWHERE, "clip", "clip", "first saves")
_BETWEEN = ("evaluate", "once", "shrink the weights")


def draw(seed: int) -> Program:
    """Return the program of a seed. Its faults strike the ranks of one replica, so the other keeps the state."""
    chance = random.Random(seed)
    victims = range(first := chance.randrange(REPLICAS) * SHARDS, first + SHARDS)

    def statements(names: tuple[str, ...]) -> tuple[Statement, ...]:
        chosen = dict.fromkeys(chance.choices(names, k=chance.randrange(4)))
        return tuple(Statement(name, chance.choice(words.CONDITIONS)) for name in chosen)

    def loop() -> Loop:
        kind, averages = chance.choice(("kill", "kill", "kill", "terminate", "error")), chance.random() < 0.6
        fault = Injection(kind, chance.choice(victims), chance.randrange(4), chance.randrange(24), "line", 0, 0.1)
        passes = chance.choice(_PASSES)
        after = _AFTER + ("sum",) * ("micro" not in passes)  # there `rows` is the last piece
        return Loop(
            steps=chance.randint(3, 6),
            passes=passes,
            before=statements(_BEFORE),
            averages=averages,
            after=statements(after) if averages else (),
            with_step=chance.random() < 0.5,
            stop=chance.choice(("", "", "position", "report", "sum")),
            then=tuple(chance.choices(_BETWEEN, k=chance.randrange(3))),
            faults=(fault,),
        )

    return Program(
        Cluster(REPLICAS * SHARDS, REPLICAS, sharded=True),
        tuple(loop() for _ in range(chance.randint(1, 2))),
        frozenset(name for name in _FEATURES if chance.random() < 0.4),
        optimizer=chance.choice(("sgd", "adam", "two")),
        scheduler=chance.choice(("none", "steps")),
        loader=chance.choice(("batch_at", "dataset", "list")),
        batch_size=chance.choice((5, 7, 3)),
    )


def script_of(seed: int) -> str:
    """Return the source of a seed's script. It reports its tokens, since a piece without any is left out."""
    return source_of(draw(seed)).replace("rows=rows.sum()", "rows=(rows % 3).sum()")


class RealJob(Job):
    """The `job` of a real process."""

    def __init__(self, crew: hosts.CrewOfHosts, folder: Path) -> None:
        self._crew, self._folder, self.rank, self.folder = crew, folder, crew.rank, folder / "checkpoints"

    def make_trainer(self, crew: Any, *arguments: Any, **options: Any) -> DataParallel:
        self._trainer = DataParallel(crew, *arguments, **options)
        return self._trainer

    def is_in_loop(self) -> bool:
        return self._trainer._driver.is_in_call

    def batches(self, dataset: Any, *, batch_size: int) -> Callable[[Any], Any]:
        return Batches(dataset, batch_size=batch_size)

    def batch_at(self, position: int, *, samples: int, batch_size: int) -> torch.Tensor:
        return batch_at(position, samples=samples, batch_size=batch_size)

    def fault(self, kind: str, **details: Any) -> None:
        mark = self._folder / f"struck-{sys._getframe(1).f_lineno}"
        is_here = details.get("position", self._trainer.position) == self._trainer.position
        if is_here and details["rank"] == self.rank and not mark.exists():
            mark.touch()
            if kind == "error":
                raise ArithmeticError("an injected error")
            os.kill(os.getpid(), signal.SIGKILL if kind == "kill" else signal.SIGTERM)

    def began(self, place: Place, step: Any) -> None:
        if step.size < REPLICAS * SHARDS:  # so that the other replica may come back within the loop
            time.sleep(1.5)

    def saw(self, site: Site, value: Callable[[], Any], *, in_attempt: bool, if_committed: bool = False) -> None:
        if not (if_committed and self._trainer._driver.attempt.failure):  # type: ignore[union-attr]
            seen = flat(value())
            with (self._folder / f"seen-{self.rank}").open("a") as file:
                print(json.dumps([site, seen]), file=file)

    def draws(self, site: Site, seed: int | None) -> None:
        """These scripts draw nothing."""


def run(source: str, folder: Path) -> list[str]:
    """Run a script in sharded replicas, with its files in `folder`. Returns what is wrong with the job's end."""
    (folder / "script.py").write_text(source)
    with ExitStack() as stack:
        store, log = stack.enter_context(start_server()).address, stack.enter_context((folder / "log").open("a"))
        flags = f"--sharded --store {store} --run-id job --nnodes {REPLICAS} --nproc-per-node {SHARDS} --backoff 0"
        launchers = []
        for replica in range(REPLICAS):
            line = f"-m coxless run {flags} --node-rank {replica} -m {__spec__.name} --rank-in".split()
            launchers.append(subprocess.Popen([sys.executable, *line, folder], stdout=log, stderr=log))
            stack.callback(launchers[-1].wait)
            stack.callback(launchers[-1].kill)
        try:
            codes = [each.wait(PATIENCE) for each in launchers]
        except subprocess.TimeoutExpired:
            return [f"the job has not ended within {PATIENCE:g} s"]
    return [f"the launchers have ended with {codes}"] if any(codes) else []


def differences(source: str, folder: Path) -> Iterator[str]:
    """Yield each value that a rank of `run` has seen, and that one rank of plain torch does not get from `source`."""
    history = History()
    history.samples = dict(enumerate(batch_at(0, samples=11, batch_size=200).tolist()))
    places = (Place(call, position, loop) for call in range(9) for position in range(16) for loop in range(3))
    wanted: Results = run_reference(train_of(source), 1, history, dict.fromkeys(places, (0,)))
    last = 0
    for file in sorted(folder.glob("seen-*")):
        for (place, ordinal, what), seen in map(json.loads, file.read_text().splitlines()):
            site, last = Site(Place(*place), ordinal, what), max(last, place[1])
            if told := difference(seen, json.loads(json.dumps(wanted.get(site, {})))):
                yield f"rank {file.name.removeprefix('seen-')} sees {site}: {told}"
    if last < (end := max(site.place.position for site in wanted) - 1):
        yield f"no rank has come to position {end}"


@click.command()
@click.option("--seed", default=0, help="That of the first script.")
@click.option("--scripts", default=5, help="How many to try.")
@click.option("--rank-in", type=click.Path(path_type=Path), hidden=True)
def main(seed: int, scripts: int, rank_in: Path | None) -> None:
    """Run generated scripts with a sharded model through faults, and compare them with plain torch."""
    if rank_in is not None:
        with hosts.join_from_env() as crew:
            RealJob(crew, rank_in).run(train_of((rank_in / "script.py").read_text()), crew)
        return
    for number in range(seed, seed + scripts):
        source = script_of(number)
        with tempfile.TemporaryDirectory(prefix="coxless-sharded-") as name:
            if wrong := run(source, Path(name)) or list(differences(source, Path(name))):
                raise click.ClickException(f"seed {number}: {wrong[0]}\n\n{source}\n{Path(name, 'log').read_text()}")
        click.echo(f"seed {number}: all values are those of plain torch")


if __name__ == "__main__":
    main()
