"""Mutation scores of Hypothesis, the fuzzer and the exhaustive search: `python -m bench.model.strength`.

Each search gets the same CPU time for each safety mutant, within the mutant's bounds, with empty caches and without
an example database. The time ends at the first violation, before shrinking.
"""

import math
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from typing import NamedTuple

import click
from hypothesis import settings

from bench import command_line, print_and_save, provenance
from coxless_model import CounterexampleError, Model, Snapshot, hypothesis_machine
from coxless_model.checker.results import Limits
from coxless_model.checker.search import explore
from coxless_model.checker.system import System
from coxless_model.spec.environment import Hardened
from coxless_model.spec.mutants import MUTANTS, by_name
from coxless_model.testing.reach import Reach, nothing_yet
from coxless_model.testing.run import Run, forget_states
from coxless_traces.conformance.random.search import Search

SAFETY = tuple(each.guard for each in MUTANTS if not each.liveness)
SOONER = (1.5, 5.0)
"""Shorter budgets for which the table also has a score, in seconds."""


class Kill(NamedTuple):
    seconds: float
    """CPU time until the violation."""
    property: str
    steps: int
    """The length of the counterexample, after shrinking."""


class TimeIsUpError(Exception):
    pass


def by_hypothesis(system: System, seed: int, seconds: float, reach: Reach | None = None) -> Kill | None:
    started = time.process_time()
    failed: list[float] = []

    class Timed(Run):
        def close(self) -> None:
            if self.failure is not None:
                failed.append(time.process_time() - started)

    def new_run() -> Run:
        if not failed and time.process_time() - started > seconds:
            raise TimeIsUpError
        return Timed(system)

    profile = settings(hypothesis_machine.CI, max_examples=sys.maxsize)
    with tempfile.TemporaryDirectory() as folder:
        try:
            hypothesis_machine.check(system, profile, folder, seed=seed, new_run=new_run, reach=reach)
        except CounterexampleError as error:
            return Kill(failed[0], error.property, error.steps)
        except TimeIsUpError:
            pass
    return None


def by_fuzz(system: Hardened, seed: int, seconds: float) -> Kill | None:
    started = time.process_time()
    search = Search(system, None, seed, length=300)
    while search.failure is None:
        if time.process_time() - started > seconds:
            return None
        search.look(search.runs + 1, math.inf)
    spent = time.process_time() - started
    search.shorten(math.inf)
    return Kill(spent, search.failure.broken, len(search.failure.trace.actions))


def by_check(system: Hardened, seed: int, seconds: float) -> Kill | None:
    started = time.process_time()
    # The limit is on the wall clock, so it leaves room. `scores` judges by the CPU time.
    result = explore(system, symmetry=True, limits=Limits(seconds=4 * seconds), invariants=system.invariants)
    spent = time.process_time() - started
    return next((Kill(spent, each.property, len(each.trace.actions)) for each in result.counterexamples), None)


SEARCHES: dict[str, Callable[[Hardened, int, float], Kill | None]] = {
    "hypothesis": by_hypothesis,
    "fuzz": by_fuzz,
    "check": by_check,
}


@cache
def shortest(guard: str) -> int:
    """The length of the shortest run in which the mutant violates any property."""
    system = by_name(guard).system
    return len(explore(system, symmetry=True, invariants=system.invariants).counterexamples[0].trace.actions)


def kills(search: str, seed: int, seconds: float) -> dict[str, Kill]:
    found = {}
    for guard in SAFETY:
        forget_states()
        if (kill := SEARCHES[search](by_name(guard).system, seed, seconds)) and kill.seconds <= seconds:
            found[guard] = kill
    return found


def everybody_takes_part(job: Snapshot) -> bool:
    return job.iteration == 0 or len(job.participants) == 2


def examples_until_refuted(seeds: int) -> list[int]:
    """For each seed, how many examples Hypothesis takes to refute a false property."""
    system = Model(2, 3, crashes=1, restarts=1, join_timeouts=0, properties=[everybody_takes_part])._system
    needed = []
    for seed in range(seeds):
        reach = nothing_yet(system)
        assert by_hypothesis(system, seed, math.inf, reach)
        needed.append(reach.examples - 1)  # Hypothesis runs the failing one twice
    return needed


def scores(search: str, runs: Sequence[dict[str, Kill]], seconds: float) -> str:
    """The row of a search. `runs` has the kills of each seed."""

    def spread(limit: float) -> str:
        counts = [sum(kill.seconds <= limit for kill in run.values()) for run in runs]
        return " to ".join(map(str, sorted({min(counts), max(counts)})))

    ratios = [kill.steps / shortest(guard) for run in runs for guard, kill in run.items()]
    missed = {guard: sum(guard not in run for run in runs) for guard in SAFETY}
    cells = (
        f"`coxless {search}`",
        *(spread(limit) for limit in (*SOONER, seconds)),
        f"{statistics.median(ratios):.2f}",
        f"{sum(ratio <= 2 for ratio in ratios) / len(ratios):.0%}",
        ", ".join(f"`{guard}` ({times})" for guard, times in missed.items() if times) or "none",
    )
    return f"| {' | '.join(cells)} |"


def measured(seeds: int, seconds: float, workers: int) -> Iterator[str]:
    with ProcessPoolExecutor(workers, mp_context=multiprocessing.get_context("spawn")) as pool:
        refuting = pool.submit(examples_until_refuted, 100)
        runs = {
            search: [pool.submit(kills, search, seed, seconds) for seed in range(1 if search == "check" else seeds)]
            for search in SEARCHES
        }
        yield (
            f"{provenance(command_line('bench.model.strength'))}. How many of the {len(SAFETY)} safety mutants each "
            f"search kills in so much CPU time for each, over {seeds} seeds. The length of a shrunk counterexample is "
            "relative to the shortest one.\n"
        )
        limits = " | ".join(f"{limit:g} s" for limit in (*SOONER, seconds))
        yield f"| search | {limits} | median length | at most twice as long | missed (with so many seeds) |"
        yield "|---|---:|---:|---:|---:|---:|---|"
        for search, futures in runs.items():
            yield scores(search, [each.result() for each in futures], seconds)
        needed = refuting.result()
    yield (
        f"\nHypothesis refutes that every rank takes part in every iteration (2 ranks, a crash, a restart) with each "
        f"of {len(needed)} seeds: after {statistics.median(needed):g} examples in the median, "
        f"and {max(needed)} at most."
    )


@click.command(help=__doc__)
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--seconds", type=click.FloatRange(max(SOONER), min_open=True), default=30, show_default=True)
@click.option("--workers", type=click.IntRange(1), default=2, show_default=True)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(seeds: int, seconds: float, workers: int, out: Path) -> None:
    print_and_save(measured(seeds, seconds, workers), out / "strength.md")


if __name__ == "__main__":
    main()
