"""`coxless hypothesis training --target tcp` as tests, for `--judge hypothesis`. Only the sandbox collects them.

The command's default run ends by the clock. These are the scripts that it gets through on two idle cores, so that load
changes no verdict.
"""

import pytest

from coxless_traces.simulation.generated.search import Search

BATCHES = 16


@pytest.mark.parametrize("batch", range(BATCHES))
def test_hypothesis_finds_no_difference(batch):
    assert Search("tcp", seed=0, shrinks=False).run(batches=range(batch, batch + 1)) is None
