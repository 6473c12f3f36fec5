"""Measures the model checker beside a naive search, Spin and its own simulation.

It measures states per second, bytes per state, the time to a verdict, and steps per second of the simulation.
Two-phase commit is a common benchmark for model checkers.

Each measurement runs in a process of its own. The table has CPU time, because timings on a shared machine are noisy.
"""

import importlib.util
import multiprocessing
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import click

from bench import command_line, provenance
from coxless_model.checker.naive_search import naive_search
from coxless_model.checker.results import Limits
from coxless_model.checker.search import explore
from coxless_model.checker.simulation import simulate
from coxless_model.checker.system import System
from coxless_model.spec.environment import hardened
from coxless_model.spec.two_phase_commit import TwoPhaseCommit

WITH_SPIN = "hardened, 2 ranks x 2 iterations, crash, restart, suspicion, failed vote"
"""A configuration that the Promela transcription for Spin has too (without store loss)."""
SPIN_BUDGETS: dict[str, Any] = {"crashes": 1, "restarts": 1, "suspicions": 1, "failed_votes": 1}

SYSTEMS: dict[str, Callable[[], System]] = {
    "hardened, 2 ranks x 2 iterations, 1 of each of five faults": lambda: hardened(
        2, 2, lag=0, crashes=1, restarts=1, suspicions=1, failed_votes=1, lost_replies=1
    ),
    "hardened, 3 ranks x 2 iterations, crash, restart, suspicion": lambda: hardened(
        3, 2, lag=0, crashes=1, restarts=1, suspicions=1
    ),
    WITH_SPIN: lambda: hardened(2, 2, **SPIN_BUDGETS),
    "two-phase commit, 7 managers": lambda: TwoPhaseCommit(7),
    "two-phase commit, 8 managers": lambda: TwoPhaseCommit(8),
}


class Measured(NamedTuple):
    system: str
    method: str
    states: int
    """The number of states; for random walks, of steps."""
    seconds: float
    """CPU time in seconds."""
    memory: int
    remark: str

    @property
    def rate(self) -> float:
        return self.states / max(self.seconds, 1e-9)


def measure(name: str, method: str, states: int | None) -> Measured:
    """Run one search or simulation in this process, which must be new."""
    if method == "spin":
        return spin(name)
    system, remark = SYSTEMS[name](), ""
    started = time.process_time()
    if method == "plain":
        plain = naive_search(system, states)
        number, memory = plain.states, plain.memory
        remark = plain.broken or ("the first states" if states is not None and number >= states else "all states")
    elif method == "walks":
        result = simulate(system, seed=1, walks=2000, length=500)
        number, memory, remark = result.transitions, 0, "random walks; steps, not states"
    else:
        result = explore(system, symmetry=method == "engine, symmetry", limits=Limits(states=states))
        number, memory = result.states, result.memory
        remark = f"{result.verdict}" if not result.reason else "the first states"
    return Measured(name, method, number, time.process_time() - started, memory, remark)


def spin(name: str) -> Measured:
    """The same search by Spin on the Promela transcription.

    Breadth-first, with full states and without reduction. Compiling is not counted.
    """
    found = compare.pan(compare.Bounds(2, SPIN_BUDGETS).macros, "-O2")
    return Measured(name, "spin", found.states, found.seconds, 0, f"gcc -O2, {found.violation or 'all states'}")


def _load(path: Path) -> Any:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


compare = _load(Path(__file__).parents[2] / "model" / "promela" / "compare.py")


@click.command()
@click.option(
    "--states",
    type=click.IntRange(1),
    default=600_000,
    show_default=True,
    help="Number of states after which the comparison stops.",
)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(states: int, out: Path) -> None:
    """Print the table of the checker's speed and memory (Markdown), and write it to model.md."""
    lines: list[str] = []

    def say(line: str) -> None:
        click.echo(line)
        lines.append(line)

    first, second, _, *yardsticks = SYSTEMS
    plan: list[tuple[str, str, int | None]] = [
        *((name, method, states) for name in (first, second) for method in ("plain", "engine")),
        *((name, "engine, symmetry", None) for name in (first,)),
        (first, "walks", None),
        (WITH_SPIN, "engine", None),
        *([(WITH_SPIN, "spin", None)] if compare.installed() else []),
        *((name, method, None) for name in yardsticks for method in ("engine", "engine, symmetry")),
        (yardsticks[0], "plain", None),
    ]
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, mp_context=context, max_tasks_per_child=1) as pool:
        rows = [pool.submit(measure, *each).result() for each in plan]
    say(f"{provenance(command_line('bench.model'))}. Rates are per second of CPU time.\n")
    say("| system | search | states | states/s | bytes/state | |")
    say("|---|---|---:|---:|---:|---|")
    for row, before in zip(rows, [None, *rows], strict=False):
        system = "" if before and before.system == row.system else row.system
        size = f"{row.memory / row.states:.0f}" if row.memory else "-"
        say(f"| {system} | {row.method} | {row.states} | {row.rate:.0f} | {size} | {row.remark} |")
    if not compare.installed():
        say("\nSpin is not installed: apt-get install spin gcc")
    out.mkdir(parents=True, exist_ok=True)
    (out / "model.md").write_text("\n".join(lines) + "\n")
