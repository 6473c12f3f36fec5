"""Runs a job under given faults, tests the excuses of a run, and shrinks a run that fails."""

import contextlib
import gc
import io
import logging
import math
import sys
import time
from collections.abc import Iterator, Sequence
from unittest.mock import patch

from coxless_model.runs.code_trace import Fault, difference
from coxless_traces.simulation.machine.scheduler import Killed
from coxless_traces.simulation.own_code.excuses import AHEAD, GAVE_UP, Baseline
from coxless_traces.simulation.own_code.folder import temporary_folder
from coxless_traces.simulation.own_code.guards import guarded
from coxless_traces.simulation.own_code.interception import intercepted
from coxless_traces.simulation.own_code.job import USUAL, Job, Trial
from coxless_traces.simulation.own_code.program import UncheckableCodeError
from coxless_traces.simulation.own_code.properties import PROGRESS
from coxless_traces.simulation.own_code.run import Run
from coxless_traces.simulation.own_code.store import Client, prefixes_in_python

QUICK, THOROUGH = 1_000, 50_000
"""The `patience` of a `Run`: at first, and to confirm that a rank hangs."""
CONTROL_BUDGET = 5_000
"""The `budget` of a control run."""
_NEAR = 40
"""Shrinking moves a fault to the first so many calls, or by so many."""
_WITHOUT_TIMEOUTS = "That also happens if no timeout expires during a fault"
_BY_A_TIMEOUT = (
    "A timeout has let it go on: check that a retry does not count twice. If the code may drop late ranks, add "
    "--drops-late-ranks (`drops_late_ranks`)"
)


class Runner:
    """Runs a job under different faults. Use it inside `with runner.installed()`."""

    def __init__(self, job: Job) -> None:
        self.job, self.patience = job, QUICK
        self._latest: Run | None = None
        self._baseline: Baseline | None = None

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Patch the real process for the simulation during the block."""

        def report(unraisable: sys.UnraisableHookArgs) -> None:
            if not isinstance(unraisable.exc_value, Killed):
                hook(unraisable)

        hook = sys.unraisablehook
        with contextlib.ExitStack() as stack:
            self._folder = stack.enter_context(temporary_folder())
            stack.enter_context(guarded(lambda: self._latest))
            stack.enter_context(patch.object(sys, "unraisablehook", report))
            stack.callback(gc.collect, 1)
            stack.enter_context(self.job.program.importable())
            stack.enter_context(intercepted(self.job.program.owns, self._folder))
            stack.enter_context(prefixes_in_python())
            stack.callback(logging.disable, logging.root.manager.disable)
            logging.disable()
            yield

    def without_faults(self) -> Run:
        """Return the run without faults, by which all others are judged."""
        self._baseline = None
        while True:
            try:
                run = self._once(())
            except UncheckableCodeError:
                if not self._latest or not self.job.program.adopt(self._latest.callers):
                    raise
            else:
                if not self.job.program.adopt(run.callers):
                    break
        run = self.confirmed(run)
        self._baseline = run.baseline()
        return run

    def run(self, faults: Sequence[Fault], patience: int = 0, budget: float = math.inf) -> Run:
        """Return the run under these faults. It fails also if it has needed an excuse that does not hold."""
        if faults and self._baseline is None:
            self.without_faults()
        run = self._once(faults, patience, budget)
        if run.excuses.lacking == AHEAD:
            return _explained(run, _WITHOUT_TIMEOUTS if self._refuted(run, {AHEAD}) else _BY_A_TIMEOUT)
        if run.violation or not (claimed := run.excuses.used.keys() & {AHEAD, GAVE_UP}):
            return run
        if self._is_deadlock(run):
            excuse, why = GAVE_UP, "No longer wait would end this"
        elif excuse := self._refuted(run, claimed):
            why = _WITHOUT_TIMEOUTS
        else:
            return run
        strict = self._once(faults, patience, budget, Trial(denied={excuse}))
        strict.struck = run.struck  # the later ones may be what refutes the excuse
        return _explained(strict, why)

    def _once(self, faults: Sequence[Fault], patience: int = 0, budget: float = math.inf, trial: Trial = USUAL) -> Run:
        limits = patience or self.patience, budget
        self._latest = Run(self.job, faults, Client, *limits, self._baseline, trial)
        with self._folder.fresh(), contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            return self._latest.go()

    def _tried(self, run: Run, trial: Trial, budget: float) -> Run:
        other = self._once(run.struck, 0, budget, trial)
        if other.out_of_patience:
            other = self._once(run.struck, THOROUGH, budget, trial)
            if not other.violation:
                self.patience = max(self.patience, min(other.computer.turns, THOROUGH))
        return other

    def _is_deadlock(self, run: Run) -> bool:
        """Whether all ranks are stuck even if the waits at which they gave up have no timeout."""
        endless: set[tuple[int, int]] = set()
        while run.fatal and run.fatal not in endless and len(endless) < self.job.ranks:
            endless.add(run.fatal)
            run = self._tried(run, Trial(endless=endless), math.inf)
        return bool(endless) and run.is_stuck

    def _refuted(self, run: Run, claimed: set[str]) -> str:
        """Return the excuse whose violation stays when the code cannot notice the faults by time; "" if none does."""
        control = self._tried(run, Trial(denied=claimed, hides_time=True), CONTROL_BUDGET)
        if control.violation and control.violation.broken == PROGRESS and GAVE_UP in claimed:
            return GAVE_UP
        return control.excuses.lacking

    def confirmed(self, run: Run) -> Run:
        """Repeat a run to check that it is deterministic, and return the run to report.

        A rank that seems to hang gets the `THOROUGH` patience first.
        """
        again = self.run(run.struck)
        if again.events != run.events:
            pairs = zip([*run.events, None], [*again.events, None], strict=False)
            differing = next(pair for pair in pairs if pair[0] != pair[1])
            first, then = difference(*differing)
            where = next((each.where for each in differing if each and each.where), self.job.program.name)
            raise UncheckableCodeError(
                f"{where}: the code is not deterministic. With the same schedule it did {first}, and then {then}. "
                "Let it depend on no address of an object, and on no state that outlasts a run. "
                "Give its files relative paths: each run starts without those"
            )
        if run.violation and run.out_of_patience and self.patience < THOROUGH:
            exact = self.run(run.struck, THOROUGH)
            if exact.violation is None or exact.violation.broken != run.violation.broken:
                self.patience = min(exact.computer.turns, THOROUGH)
                return exact
            run.violation = exact.violation
        return run

    def shrunk(self, run: Run, until: float) -> Run:
        """Return the failing run with the fewest, shortest and earliest faults that violates the same property.

        The search ends at `until`, on the real time.monotonic(). If it finds no simpler run, it returns `run`.
        """
        assert run.violation is not None
        broken, tried = run.violation.broken, set()
        candidates = _simpler(run.struck, self.job.ranks)
        while time.monotonic() <= until and (faults := next(candidates, None)) is not None:
            if faults not in tried and (other := self.run(faults)).violation and other.violation.broken == broken:
                run, candidates = other, _simpler(other.struck, self.job.ranks)
            tried.add(faults)
        return run


def _explained(run: Run, why: str) -> Run:
    if run.violation:
        run.violation = run.violation._replace(wrong=f"{run.violation.wrong}. {why}")
    return run


def _simpler(faults: Sequence[Fault], ranks: int) -> Iterator[tuple[Fault, ...]]:
    yield from ((*faults[:index], *faults[index + 1 :]) for index in range(len(faults)))
    if len(faults) > 1:
        for each in faults:  # the others may only have moved it to the right place
            for call in _below(each.call + 4):
                yield from ((each._replace(rank=rank, call=call),) for rank in range(ranks))
        # All earlier by the same number of calls, as if an iteration was left out.
        first = min(each.call for each in faults)
        for call in _below(first):
            yield tuple(each._replace(call=each.call - first + call) for each in faults)
    for index, fault in enumerate(faults):
        length = fault.milliseconds
        lengths = (1, length // 10, length // 2, length * 4 // 5, length * 19 // 20)
        others = [fault._replace(milliseconds=each) for each in lengths if 0 < each < length]
        others += [fault._replace(kind="delay")] * (fault.kind == "pause")
        others += [fault._replace(call=each) for each in _below(fault.call)]
        yield from ((*faults[:index], each, *faults[index + 1 :]) for each in others)


def _below(call: int) -> list[int]:
    return [each for each in range(call) if each < _NEAR or each >= call - _NEAR]
