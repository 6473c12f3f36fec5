"""T1 to T6 at the largest bounds that bench/README.md names. This search is the campaign `models/bounds`."""

import pytest

from coxless_model.checker.results import Verdict
from coxless_model.checker.search import explore
from coxless_traces.conformance.data_parallel.system import Training
from coxless_traces.conformance.data_parallel.world import SCRIPTS
from tests.conformance.data_parallel.test_search import any_of


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.name)
@pytest.mark.parametrize(("ranks", "faults"), [(2, 3), (3, 2)], ids=["2 ranks, 3 faults", "3 ranks, 2 faults"])
def test_the_properties_hold_within_the_full_bounds(ranks, faults, script):
    result = explore(Training(ranks, 2, any_of(faults), scripts=[script]))
    assert (result.verdict, result.counterexamples) == (Verdict.HOLDS, ())
    assert result.reached["the job exits 0"] or not script.is_sound
