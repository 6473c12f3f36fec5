"""The two state machines of `coxless hypothesis`, each alone: `python -m bench.model.machines`.

Each gets the same CPU time for each mutant, as in `bench.model.strength`. The machine runs as in a user's test, with
100 examples, and again with the next seed until its time is up.
"""

import itertools
import multiprocessing
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path

import click
import hypothesis
from hypothesis import Phase, Verbosity, settings
from hypothesis.errors import Flaky
from hypothesis.stateful import run_state_machine_as_test

from bench import command_line, print_and_save, provenance
from bench.model.strength import by_hypothesis
from coxless_model import CounterexampleError, Model, ProtocolMachine
from coxless_model.spec.mutants import MUTANTS, by_name
from coxless_model.testing.isolation import rare_collections, without_local_constants
from coxless_model.testing.run import forget_states

SOONER = 1.5
"""A shorter budget for which the table also has a score, in seconds."""
FLAWS = {
    "two winners": "all_agree_on_one_decision",
    "a skipped iteration": "no_iteration_is_skipped_or_repeated",
    "a deadlock": "the_job_never_hangs",
}
"""Of the naive design, each with the invariant that finds it."""


class _TimeIsUp(BaseException):
    """Hypothesis would take an Exception for a failure of the example."""


def _run(machine: type[ProtocolMachine], seed: int, *phases: Phase) -> None:
    profile = settings(machine.TestCase.settings, database=None, phases=phases, verbosity=Verbosity.quiet)
    with tempfile.TemporaryDirectory() as machine.output, without_local_constants():
        run_state_machine_as_test(
            hypothesis.seed(seed)(machine), settings=settings(profile, report_multiple_bugs=False)
        )


@rare_collections()
def by_the_machine(guard: str, seed: int, seconds: float) -> float | None:
    """The CPU time until the mutant fails. None if it does not."""
    forget_states()
    started = time.process_time()
    failed: list[float] = []

    class Mutated(ProtocolMachine):
        model = Model()
        model._system = by_name(guard).system

        def teardown(self) -> None:
            try:
                super().teardown()
            finally:
                if self._run.violations:
                    failed.append(time.process_time() - started)
            if not failed and time.process_time() - started > seconds:
                raise _TimeIsUp

    with suppress(CounterexampleError, _TimeIsUp, Flaky):  # an example that was cut short may look flaky
        for more in itertools.count():
            _run(Mutated, 1000 * seed + more, Phase.generate)
    return failed[0] if failed else None


def by_the_deep_search(guard: str, seed: int, seconds: float) -> float | None:
    forget_states()
    kill = None if by_name(guard).liveness else by_hypothesis(by_name(guard).system, seed, seconds)
    return kill.seconds if kill else None


def until_shrunk(flaw: str, seed: int) -> float | None:
    """The CPU time in which one test finds the flaw, shrinks it and reports it. None if it passes."""
    forget_states()
    others = {name: None for each, name in FLAWS.items() if each != flaw}
    machine = type("Naive", (ProtocolMachine,), {"model": Model(2, 1, protocol="naive"), **others})
    started = time.process_time()
    try:
        _run(machine, seed, Phase.generate, Phase.shrink)
    except CounterexampleError:
        return time.process_time() - started
    return None


def _row(search: str, runs: list[dict[str, float | None]], seconds: float) -> str:
    def killed(limit: float, *, liveness: bool = False) -> str:
        guards = [each.guard for each in MUTANTS if each.liveness == liveness]
        counts = [sum(spent is not None and spent <= limit for spent in map(run.get, guards)) for run in runs]
        return " to ".join(map(str, sorted({min(counts), max(counts)})))

    return f"| {search} | {killed(SOONER)} | {killed(seconds)} | {killed(seconds, liveness=True)} |"


def measured(seeds: int, seconds: float, workers: int) -> Iterator[str]:
    searches = {"`ProtocolMachine`": by_the_machine, "random steps": by_the_deep_search}
    liveness = sum(each.liveness for each in MUTANTS)
    with ProcessPoolExecutor(workers, mp_context=multiprocessing.get_context("spawn")) as pool:
        flaws = {flaw: [pool.submit(until_shrunk, flaw, seed) for seed in range(3 * seeds)] for flaw in FLAWS}
        kills = {
            name: [{m.guard: pool.submit(search, m.guard, seed, seconds) for m in MUTANTS} for seed in range(seeds)]
            for name, search in searches.items()
        }
        yield (
            f"{provenance(command_line('bench.model.machines'))}. How many of the {len(MUTANTS) - liveness} safety "
            f"mutants and {liveness} liveness mutants each kills in so much CPU time for each.\n"
        )
        yield f"| | safety, {SOONER:g} s | safety, {seconds:g} s | liveness, {seconds:g} s |\n|---|---:|---:|---:|"
        for name, runs in kills.items():
            yield _row(name, [{guard: each.result() for guard, each in run.items()} for run in runs], seconds)
        yield "\n| flaw of the naive design | tests that find it | most CPU time, with shrinking |\n|---|---:|---:|"
        for flaw, tests in flaws.items():
            found = [spent for each in tests if (spent := each.result()) is not None]
            yield f"| {flaw} | {len(found)} of {len(tests)} | {max(found, default=0):.1f} s |"


@click.command(help=__doc__)
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True)
@click.option("--seconds", type=click.FloatRange(SOONER, min_open=True), default=5, show_default=True)
@click.option("--workers", type=click.IntRange(1), default=2, show_default=True)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(seeds: int, seconds: float, workers: int, out: Path) -> None:
    print_and_save(measured(seeds, seconds, workers), out / "machines.md")


if __name__ == "__main__":
    main()
