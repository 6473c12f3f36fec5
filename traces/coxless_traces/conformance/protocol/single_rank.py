"""The searches of `coxless hypothesis` with one rank of the library: rare replies of the store, and drawn calls."""

from collections.abc import Callable
from functools import partial
from typing import Any

import hypothesis
from hypothesis import HealthCheck, Phase, Verbosity, given, settings
from hypothesis import strategies as st

from coxless_model.hypothesis_machine import Watch
from coxless_model.testing.counterexamples import CounterexampleError
from coxless_model.testing.isolation import without_local_constants
from coxless_traces.conformance.protocol.calls import difference_in_calls, programs
from coxless_traces.conformance.protocol.lockstep import Difference
from coxless_traces.conformance.protocol.replies import difference_in_replies, walks
from coxless_traces.conformance.targets import Target

WALKS, PROGRAMS = 1000, 100


class _Stop(BaseException):
    """Ends the search. Hypothesis would take an Exception for a failure of the example."""


def compare_replies_and_calls(target: Target, seed: int, watch: Watch) -> None:
    """Run both searches, until `watch` is over. Raises CounterexampleError at the first difference, which is shrunk."""
    _search(walks(), difference_in_replies, WALKS, seed, watch)
    _search(programs(), partial(difference_in_calls, target), PROGRAMS, seed, watch)


@without_local_constants()
def _search(
    inputs: st.SearchStrategy[Any], compare: Callable[[Any], Difference | None], most: int, seed: int, watch: Watch
) -> None:
    found: list[Difference] = []
    errors: list[Exception] = []

    @hypothesis.seed(seed)
    @settings(
        max_examples=most,
        database=None,
        deadline=None,
        phases=(Phase.generate, Phase.shrink),
        report_multiple_bugs=False,
        suppress_health_check=tuple(HealthCheck),
        verbosity=Verbosity.quiet,
    )
    @given(inputs)
    def agrees(each: Any) -> None:
        if watch.is_over():
            raise _Stop
        try:
            difference = compare(each)
        except Exception as error:  # noqa: BLE001  (such as a store that has died, which Hypothesis would call flaky)
            errors.append(error)
            raise _Stop from None
        if difference is not None:
            found.append(difference)
            raise CounterexampleError("")

    try:
        agrees()
    except Exception, _Stop:
        if not (found or errors or watch.is_over()):
            raise
    if found:
        what, wanted, got = min(found, key=lambda each: len(each.what))
        raise CounterexampleError(
            f"the library differs from its reference:\n  {what}:\n    - expected  {wanted}\n    + found     {got}"
        )
    if errors:
        raise errors[0]
