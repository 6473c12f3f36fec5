"""Coverage statistics of random runs. A passing test says nothing about what its runs did not cover."""

from collections import Counter
from dataclasses import dataclass, field

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System
from coxless_model.narration.faults import counted, noun, situation
from coxless_model.registry.entry import Entry
from coxless_model.registry.lookup import PROTOCOL, entry_of
from coxless_model.testing.run import Run


@dataclass
class Reach:
    """Coverage statistics of a Hypothesis test: how many runs it made, how far they got, and which faults they had.

    Printing it gives a summary, without the counts per protocol step (`taken`) and the coverage goals (`situations`).
    """

    examples: int = 0
    """The number of Hypothesis examples."""
    runs: int = 0
    """The number of runs in those examples, each from the start of a job."""
    steps: int = 0
    """The number of store operations and faults of all runs."""
    iterations: Counter[int] = field(default_factory=Counter)
    """For each iteration, how many runs have decided it."""
    faults: Counter[str] = field(default_factory=Counter)
    """How often each allowed kind of fault happened before the last iteration of its run was decided."""
    rejoins: int = 0
    """How often a rank took part again, after it had crashed or been left out."""
    taken: Counter[str] = field(default_factory=Counter)
    """How often each step was taken, by its name."""
    situations: dict[str, bool] = field(default_factory=dict)
    """For each situation that the bounds allow, such as a lost race, whether a run has met it."""
    _model: Entry = field(default=PROTOCOL, init=False, repr=False, compare=False)

    def __str__(self) -> str:
        return report(self)


def report(reach: Reach, *, verbose: bool = False) -> str:
    """Format the coverage statistics as text. `verbose` adds which rare events, such as a lost race, were reached."""
    met = [situation(name) for name, whether in reach.situations.items() if whether]
    missed = [noun(name) for name, times in reach.faults.items() if not times]
    missed += [situation(name) for name, whether in reach.situations.items() if verbose and not whether]
    lines = {
        "examples": f"{reach.examples}, with {counted(reach.runs, 'runs')} and {reach.steps} steps",
        "iterations": ", ".join(f"{k} in {counted(runs, 'runs')}" for k, runs in sorted(reach.iterations.items())),
        "faults": ", ".join(counted(times, name) for name, times in reach.faults.items() if times),
        "rejoins": str(reach.rejoins),
        "situations": ", ".join(met),
        "not reached": ", ".join(missed) or "nothing",
    }
    uncounted = {"iterations", "faults", "rejoins"} - {*reach._model.counted}
    uncounted |= set() if verbose else {"situations", *["not reached"] * (not missed)}
    shown = {"iterations": reach._model.decides, "faults": "injected"}  # the line of the bounds says "faults"
    labels = {name: shown.get(name, name) for name in lines if name not in uncounted}
    return "\n".join(f"{label + ':':12} {lines[name] or 'none'}" for name, label in labels.items())


def nothing_yet(system: System) -> Reach:
    """Return empty coverage statistics for a model: each kind of fault and each coverage goal starts as not reached."""
    faults = Counter(entry_of(system).faults(system, Trace((system.initial(),), ())))
    reach = Reach(faults=faults, situations={each.name: False for each in system.situations})
    reach._model = entry_of(system)
    return reach


def count(reach: Reach, run: Run) -> None:
    """Add a finished model run to the coverage statistics `reach`, in place."""
    model, steps = entry_of(run.system), run.trace.steps
    reach.runs += 1
    reach.steps += len(steps)
    reach.taken.update(each.name for each in run.actions)
    reach.faults.update(model.faults(run.system, run.trace))
    for each in run.system.situations:
        if not reach.situations.get(each.name):
            reach.situations[each.name] = any(each.holds(*step) for step in steps)
    reach.iterations.update(model.decided(run.trace))
    reach.rejoins += model.rejoins(run.trace)
