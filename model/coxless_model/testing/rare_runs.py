"""Generates many cheap runs of the model alone, and replays on the library only those that hit a rare situation."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial

from hypothesis import settings

from coxless_model import hypothesis_machine
from coxless_model.checker.results import Trace
from coxless_model.checker.system import Situation, System
from coxless_model.hypothesis_machine import Watch
from coxless_model.testing.counterexamples import Folder, counterexample
from coxless_model.testing.reach import Reach, count, nothing_yet
from coxless_model.testing.run import Run, option
from coxless_model.testing.shrink import shrunk

_RUNS_EACH = 2
"""A situation (a named coverage target) counts as rare until this many runs have hit it."""


def follow_rare_runs(
    system: System,
    profile: settings,
    folder: Folder,
    *,
    seed: int,
    new_run: Callable[[], Run],
    reach: Reach,
    watch: Watch,
) -> None:
    """Generate random runs of the model, and replay on the real library only the first few to hit each coverage goal.

    Args:
        system: The model.
        profile: The Hypothesis settings.
        folder: Where the trace of a counterexample is saved.
        seed: The seed of the random runs.
        new_run: Starts a run in which the library takes each step together with the model.
        reach: Coverage statistics, updated in place. They count all Hypothesis examples, but only the replayed runs.
        watch: The time limit and the progress callback of the search.

    Raises:
        CounterexampleError: A run has failed. It is shrunk and saved.
    """
    drawn: list[Run] = []
    before, alone = reach.examples, nothing_yet(system)

    def of_the_model() -> Run:
        reach.examples = before + alone.examples + 1
        drawn.append(Run(system))
        return drawn[-1]

    hypothesis_machine.check(system, profile, folder, seed=seed, new_run=of_the_model, reach=alone, watch=watch)
    for trace in rare((each.trace for each in drawn), system.situations):
        if watch.is_over():
            return
        with closing(new_run()) as run:
            for step in trace.steps:
                if run.failure is None:
                    run.take(option(system, *step))
        count(reach, run)
        if run.failure is not None:
            watch.restart()
            shorter = shrunk(run.failure, new_run, partial(watch.is_over, run.failure))
            raise counterexample(system, shorter, folder, hypothesis_machine.ORIGIN)


def rare(traces: Iterable[Trace], situations: Iterable[Situation]) -> Iterator[Trace]:
    """Yield each trace that is among the first two to hit one of the coverage goals in `situations`."""
    wanted = dict.fromkeys(situations, _RUNS_EACH)
    for trace in traces:
        steps = trace.steps
        met = [each for each, left in wanted.items() if left and any(each.holds(*step) for step in steps)]
        for each in met:
            wanted[each] -= 1
        if met:
            yield trace
