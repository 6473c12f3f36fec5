"""How the mutants die: each is searched, within its bounds, for the violation that shows what its guard is for."""

from collections.abc import Callable
from typing import NamedTuple

from coxless_model.checker.liveness import Lasso, check_liveness
from coxless_model.checker.results import NO_LIMITS, Limits, Progress, Trace, Verdict
from coxless_model.checker.search import DEADLOCK, explore, goal_of
from coxless_model.checker.system import System
from coxless_model.runs.itf import TraceFile, trace_file
from coxless_model.spec.mutants import Mutant


class JobMutant(NamedTuple):
    """A mutant of another model than the protocol, with the attributes of a `Mutant`."""

    guard: str
    """With the name of its model: "mirrors:rescue"."""
    removed: str
    killed_by: str
    system: System
    suffers: str = ""
    liveness: bool = False


AnyMutant = Mutant | JobMutant


class MutantResult(NamedTuple):
    mutant: AnyMutant
    verdict: Verdict
    """VIOLATED: it was killed. HOLDS: it survived."""
    killed_by: str
    """The property that found it; empty for a survivor."""
    wrong: str
    trace: Trace | None
    loop: int | None
    """For a run that goes on for ever: the number of the state to which it returns."""
    states: int
    seconds: float

    @property
    def length(self) -> int:
        return 0 if self.trace is None else len(self.trace.actions)


def check_mutant(
    mutant: AnyMutant, limits: Limits = NO_LIMITS, on_progress: Callable[[Progress], None] | None = None
) -> MutantResult:
    """Look for the property that the mutant is meant to break; should that one hold, for any other."""
    if mutant.liveness:
        found = check_liveness(mutant.system, [mutant.killed_by], limits=limits, on_progress=on_progress)
        for lasso in found.lassos:
            trace, loop = unrolled(lasso)
            return MutantResult(
                mutant, found.verdict, lasso.goal, lasso.wrong, trace, loop, found.states, found.seconds
            )
        return MutantResult(mutant, found.verdict, "", found.reason, None, None, found.states, found.seconds)
    is_invariant = any(each.id == mutant.killed_by for each in mutant.system.invariants)
    for properties in ([mutant.killed_by if is_invariant else DEADLOCK], None):
        result = explore(mutant.system, symmetry=True, properties=properties, limits=limits, on_progress=on_progress)
        if result.verdict is not Verdict.HOLDS:
            break
    for each in (goal_of(mutant.system, each) for each in result.counterexamples):
        return MutantResult(
            mutant, result.verdict, each.property, each.wrong, each.trace, None, result.states, result.seconds
        )
    return MutantResult(mutant, result.verdict, "", result.reason, None, None, result.states, result.seconds)


def unrolled(lasso: Lasso) -> tuple[Trace, int | None]:
    """The run to the round and once through it, and where the round begins (None where nothing goes on)."""
    states = (*lasso.prefix.states, *lasso.cycle.states[1:])
    actions = (*lasso.prefix.actions, *lasso.cycle.actions)
    return Trace(states, actions), len(lasso.prefix.actions) if lasso.cycle.actions else None


def as_file(found: MutantResult) -> TraceFile:
    """The trace of a mutant that was killed, with its story."""
    assert found.trace is not None
    mutant = found.mutant
    prose = f"The mutant: {mutant.removed}. {mutant.suffers}" if mutant.suffers else "A shortest run that fails."
    return trace_file(
        mutant.system,
        found.trace,
        title=f"without the guard {mutant.guard.rpartition(':')[2].replace('_', ' ')}",
        prose=prose,
        broken=found.killed_by,
        wrong=found.wrong,
        loop=found.loop,
    )
