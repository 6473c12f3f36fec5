"""The Hypothesis search over generated scripts, and its report."""

import math
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import hypothesis
from hypothesis import HealthCheck, Phase, Verbosity
from hypothesis.strategies import SearchStrategy

from coxless_model.testing.isolation import without_local_constants
from coxless_traces.simulation.generated.program import Program, programs
from coxless_traces.simulation.generated.simulated import Verdict, check
from coxless_traces.simulation.generated.source import source_of, train_of
from coxless_traces.simulation.run import frozen_heap

_BATCH = 10
"""Examples for each call of Hypothesis. Beyond ten it spends half of them on near copies, and one takes 0.2 s."""
_SHARDED_EVERY = 6
"""So many batches come for each half batch with a sharded model, whose scripts take twice as long."""
_SETTINGS = hypothesis.settings(
    max_examples=_BATCH,
    deadline=None,
    database=None,
    derandomize=False,
    phases=(Phase.generate, Phase.shrink),
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
    verbosity=Verbosity.quiet,
)


class Failure(NamedTuple):
    """A script that fails, and why."""

    program: Program
    wrong: str

    @property
    def source(self) -> str:
        return source_of(self.program)


class _FailedError(Exception):
    """Tells Hypothesis that an example fails."""


class _Stop(BaseException):
    """Ends the search. Hypothesis lets it pass."""


def check_program(program: Program) -> Verdict:
    """Write the program's script, and check it."""
    return check(train_of(source_of(program)), program.cluster)


def example_of(strategy: SearchStrategy[Program], seed: int) -> Program:
    """Return a program that depends only on the seed."""
    drawn: list[Program] = []
    test = hypothesis.given(strategy)(lambda program: drawn.append(program))
    with without_local_constants():
        hypothesis.seed(seed)(hypothesis.settings(_SETTINGS, max_examples=2)(test))()  # the first is the simplest
    return drawn[-1]


def _with_one_fault_less(program: Program) -> Iterator[Program]:
    for number, loop in enumerate(program.loops):
        for dropped in range(len(loop.faults)):
            shorter = loop._replace(faults=loop.faults[:dropped] + loop.faults[dropped + 1 :])
            yield program._replace(loops=(*program.loops[:number], shorter, *program.loops[number + 1 :]))


@dataclass
class Search:
    """Tries scripts until one fails, `scripts` have run, or the `seconds` are over. Shrinking has as long again."""

    store: str
    seed: int
    seconds: float = math.inf
    scripts: float = math.inf
    shrinks: bool = True
    failure: Failure | None = None
    """The shortest one so far."""
    total: Verdict = field(default_factory=Verdict)
    """The counts of all runs before the first failure."""
    _failed: dict[Program, bool] = field(default_factory=dict)
    _deadline: float = math.inf

    def run(self, on_progress: Callable[[], object] = lambda: None, batches: range = range(1 << 30)) -> Failure | None:
        """Search, and return the failure, if there is one.

        Args:
            on_progress: Called after each script.
            batches: The numbers of the batches to try. The scripts of each depend only on that and the seed.
        """
        self._deadline = time.monotonic() + self.seconds
        with frozen_heap(), without_local_constants(), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")  # after a scaler has skipped one
            # Hypothesis asks the collector who holds its RNG, and that does not see a frozen holder.
            warnings.filterwarnings("ignore", "It looks like `register_random`")
            with suppress(_Stop, _FailedError):
                for batch in batches:
                    self._try_batch(batch, on_progress, sharded=False)
                    if batch % _SHARDED_EVERY == 2:
                        self._try_batch(batch, on_progress, sharded=True)
            while self.shrinks and self._drop_a_fault():
                on_progress()
        return self.failure

    def _try_batch(self, batch: int, on_progress: Callable[[], object], *, sharded: bool) -> None:
        test = hypothesis.given(programs(self.store, sharded=sharded))(lambda program: self._try(program, on_progress))
        settings = hypothesis.settings(_SETTINGS, max_examples=_BATCH // 2 if sharded else _BATCH)
        hypothesis.seed(f"{self.seed} {batch}")(settings(test))()

    def _drop_a_fault(self) -> bool:
        """Drop a fault that the failure does not need, and return whether there was one.

        Hypothesis may run out of time before it has tried that, and it draws some faults in pairs.
        """
        failure = self.failure
        for program in _with_one_fault_less(failure.program) if failure else ():
            self._note(program, check_program(program))
            if self.failure is not failure:
                return True
        return False

    def _try(self, program: Program, on_progress: Callable[[], object]) -> None:
        if program not in self._failed:
            is_done = not self.shrinks if self.failure else self.total.counts["scripts"] >= self.scripts
            if is_done or time.monotonic() > self._deadline:
                raise _Stop
            self._note(program, check_program(program))
            on_progress()
        if self._failed[program]:
            raise _FailedError

    def _note(self, program: Program, verdict: Verdict) -> None:
        self._failed[program] = bool(verdict.wrong)
        if self.failure is None:
            self.total.counts += verdict.counts + Counter(scripts=1, calm=int(not verdict.faults.total()))
            self.total.faults += verdict.faults
            self.total.moments += verdict.moments
            self._deadline = time.monotonic() + self.seconds if verdict.wrong else self._deadline
        if verdict.wrong and (self.failure is None or len(source_of(program)) <= len(self.failure.source)):
            self.failure = Failure(program, verdict.wrong[0])
