"""Fuzzes a model: makes random runs until one fails, and then shrinks that run."""

import time
from collections.abc import Callable
from functools import partial

from coxless_model.checker.system import System
from coxless_model.testing.run import Failure, Run
from coxless_model.testing.shrink import in_a_smaller_job, shrunk
from coxless_traces.conformance.random.chance import Chance
from coxless_traces.conformance.random.coverage import Coverage


class Search:
    """A random search for a failing run of a model, with its progress and its result.

    Attributes:
        runs: How many runs have begun.
        steps: How many steps they took together, not counting the shrinking of a failure.
        failure: The shortest run that failed.
        system: The model that `failure` is a run of. Shrinking may replace it with that of a smaller job.
    """

    def __init__(
        self,
        system: System,
        new_run: Callable[[], Run] | None,
        seed: int,
        *,
        length: int,
        on_step: Callable[["Search"], None] = lambda search: None,
    ) -> None:
        """Prepare a random search for a failing run of the model, without starting it.

        Args:
            system: The model, with its bounds.
            new_run: Begins a run with the library in lockstep. None: only the model runs.
            seed: The random seed. The same one makes the same runs.
            length: The most steps of a run.
            on_step: Is called after each step.
        """
        self.system = system
        self._new_run = new_run or partial(Run, system)
        self._length = length
        self._on_step = on_step
        self.coverage = Coverage(system)
        self._chance = Chance(seed)
        self.runs = self.steps = 0
        self.failure: Failure | None = None

    def look(self, runs: int, until: float) -> None:
        """Make random runs until there are `runs` in all, or one fails, or `time.monotonic()` reaches `until`.

        Raises:
            StoreUnreachableError: The store does not answer.
        """
        while self.runs < runs and self.failure is None and time.monotonic() < until:
            self.runs += 1
            self._chance.begin()
            run = self._new_run()
            try:
                self._walk(run, until)
            finally:
                run.close()
            self.failure = run.failure

    def _walk(self, run: Run, until: float) -> None:
        for _ in range(self._length):
            options = run.options()
            if not options or time.monotonic() >= until:
                return
            before = run.state
            option = self._chance.choose(options)
            run.take(option)
            self.steps += 1
            self.coverage.note(before, option.action, option.after)
            self._on_step(self)

    def shorten(self, until: float) -> None:
        """Shrink the failing run, as long as it fails in the same way, until `time.monotonic()` reaches `until`.

        Raises:
            StoreUnreachableError: The store does not answer.
        """
        assert self.failure is not None

        def over() -> bool:
            self._on_step(self)
            return time.monotonic() >= until

        self.system, self.failure = in_a_smaller_job(self.system, shrunk(self.failure, self._new_run, over), over)
