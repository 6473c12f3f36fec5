"""Counts what the runs of a search have checked, and words the verdict of a search in which none has failed."""

from collections import Counter
from itertools import pairwise

from coxless_traces.simulation.own_code.excuses import AHEAD
from coxless_traces.simulation.own_code.program import UncheckableCodeError
from coxless_traces.simulation.own_code.run import Run

USUAL_DELAY = 60.0
"""The default `max_delay` (s). A lower one is the user's own statement about the job."""


class Tally:
    """The runs of a search. first: the run without faults."""

    def __init__(self, first: Run, crashes: int, max_delay: float) -> None:
        self._first, self._crashes, self._max_delay = first, crashes, max_delay
        self.runs, self._shortened, self._excused = 1, 0, 0
        self._excuses: Counter[str] = Counter()
        self._examples: dict[str, str] = {}
        self._struck: Counter[str] = Counter()
        self._recovered: Counter[str] = Counter()
        """For delays and for crashes: the runs with one in which no rank gave up."""
        self._longer: Counter[int] = Counter()
        """For each number of iterations beyond the job's own: the runs that had it."""

    def add(self, run: Run) -> None:
        kinds = {"crash" if each.kind == "crash" else "delay" for each in run.struck}
        self.runs += 1
        self._shortened += run.over_budget
        self._excused += bool(run.excuses.used)
        self._excuses.update(run.excuses.used.keys())
        self._examples = run.excuses.used | self._examples
        self._struck.update(kinds)
        self._recovered.update(kinds if run.excuses.used.keys() <= {AHEAD} else ())
        if run.job.iterations > self._first.job.iterations:
            self._longer[min(run.job.iterations, max(each.entered for each in self._first.ranks))] += 1

    def verdict(self, most: int) -> str:
        """Say what was checked. Raises UncheckableCodeError if a property never was. most: the runs asked for."""
        job, struck = self._first.job, self._struck
        store = "in the process of rank 0" if job.store_in_rank_0 else "that never fails"
        later = "".join(f", in {runs} runs up to iteration {count}" for count, runs in sorted(self._longer.items()))
        lines = [
            f"Bounds: ranks {job.ranks}, crashes {self._crashes}, restarts {job.restarts}, delays of "
            f"{self._max_delay:g} s in all, and a store {store}.",
            f"Faults struck before store calls, in the first {job.iterations} iterations{later}. "
            f"{struck['delay']} runs had a delay, and {struck['crash']} a crash.",
            f"{self._excused} runs were excused{':' if self._excused else '.'}",
            *(f"  {runs}, because {why}. In one, {self._examples[why]}." for why, runs in self._excuses.most_common()),
        ]
        if self._shortened:
            lines.append(
                f"In {self._shortened} runs the code polled so often that a delay or a downtime was cut short. "
                "Those say nothing about longer ones."
            )
        if job.store_in_rank_0 and not self._first.returned:
            lines.append("The code did not return, so the store ended only by a crash.")
        if (slow := self._outlasts_the_delays()) and self._max_delay < USUAL_DELAY:
            lines.append(f"Within these bounds, code without any barrier passes too: {slow}.")
        if unchecked := self._unchecked(most):
            raise UncheckableCodeError("\n".join([f"{job.program.name} has not passed: {unchecked}.", *lines]))
        return "\n".join([f"None of {self.runs} runs failed, which is no proof.", *lines])

    def _unchecked(self, most: int) -> str:
        first, job = self._first, self._first.job
        if job.ranks > 1 and len({each.number for each in first.entries}) < 2:
            return "it enters only one iteration, so no rank could run ahead. Let it yield at least two"
        if (slow := self._outlasts_the_delays()) and self._max_delay >= USUAL_DELAY:
            return f"agreement was never checked, since {slow}. Shorten the sleep, or raise --max-delay (`max_delay`)"
        if job.store_in_rank_0 and not first.returned and not self._crashes:
            entered = first.ranks[0].entered
            return f"the store never ended, since the code still ran after {entered} iterations. Let it return sooner"
        for kind, wanted in (("delay", self._max_delay >= 0.001), ("crash", self._crashes)):
            if wanted and most > 1 and not self._struck[kind] and (kind == "crash" or not self._struck):
                return f"no run had a {kind}. Allow more runs or more time"
            if self._struck[kind] and not self._recovered[kind] and (kind == "crash" or not self._recovered):
                return f"each run with a {kind} was excused, so progress was never checked. Allow more runs"
        return ""

    def _outlasts_the_delays(self) -> str:
        """Say so if no delay can hold a rank back for a whole iteration."""
        times = [each.time for each in self._first.events if each.kind == "enters" and each.rank == 0]
        shortest = min((then - before for before, then in pairwise(times)), default=0.0)
        if self._first.job.ranks == 1 or shortest < self._max_delay:
            return ""
        return f"an iteration takes {shortest:.3g} s, and no delay is longer"
