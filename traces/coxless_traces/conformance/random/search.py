"""Runs the random search with the preset FUZZ, optionally with the library in lockstep, and shrinks a failure."""

import time
from collections.abc import Callable
from contextlib import closing, nullcontext
from functools import partial

from coxless_model.checker.mapping import TooMany
from coxless_model.checker.simulation import FUZZ, RandomSearch
from coxless_model.checker.system import System, violations
from coxless_model.testing.run import Failure, Run, option, violation
from coxless_model.testing.shrink import in_a_smaller_job, shrunk
from coxless_traces.conformance.random.coverage import Coverage

CACHED = 50_000
"""How many states and steps the search may cache. It runs for hours, so its memory needs a bound."""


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
        coverage: Coverage | None = None,
        on_step: Callable[[Search], None] = lambda search: None,
    ) -> None:
        """Prepare a random search for a failing run of the model, without starting it.

        Args:
            system: The model, with its bounds.
            new_run: Begins a run with the library in lockstep. None: only the model runs.
            seed: The random seed. The same one makes the same runs.
            length: The most steps of a run.
            coverage: Is told each step, which slows the search.
            on_step: Is called after each step.
        """
        self.system, self.coverage = system, coverage
        self._new_run, self._on_step = new_run, on_step
        self._walks = RandomSearch(system, FUZZ, seed=seed, length=length)
        self.runs = self.steps = 0
        self.failure: Failure | None = None

    def look(self, runs: int, until: float) -> None:
        """Make random runs until there are `runs` in all, or one fails, or `time.monotonic()` reaches `until`.

        Raises:
            StoreUnreachableError: The store does not answer.
        """
        while self.runs < runs and self.failure is None and time.monotonic() < until:
            self.runs += 1
            with closing(self._new_run()) if self._new_run else nullcontext() as run:
                try:
                    self.failure = self._walk(run, until)
                    is_full = len(self._walks.cache.moves) + len(self._walks.cache.checked) > CACHED
                except TooMany:
                    is_full = True
            if is_full:
                self._walks.forget()

    def _walk(self, run: Run | None, until: float) -> Failure | None:
        """Take one walk, which `run` follows, and return its failure."""
        walks, before = self._walks, self.system.initial()
        for action in walks.walk(allowed=run.can_take if run else None):
            if run:
                run.take(option(self.system, run.state, action, walks.state))
            self.steps += 1
            if self.coverage:
                self.coverage.note(before, action, before := walks.state)
            self._on_step(self)
            if time.monotonic() >= until:
                break
        if run:
            return run.failure
        found = walks.counterexamples()
        return violation(found[0].trace, *violations(self.system, walks.state)[0]) if found else None

    def shorten(self, until: float) -> None:
        """Shrink the failing run, as long as it fails in the same way, until `time.monotonic()` reaches `until`.

        Raises:
            StoreUnreachableError: The store does not answer.
        """
        assert self.failure is not None

        def over() -> bool:
            self._on_step(self)
            return time.monotonic() >= until

        shorter = shrunk(self.failure, self._new_run or partial(Run, self.system), over)
        self.system, self.failure = in_a_smaller_job(self.system, shorter, over)
