"""DDP under `coxless.track`, with real restarts. test_buckets.py has more configurations, without them."""

from functools import partial

import pytest

from coxless_traces.testkit import kill_at
from tests.impl.savepoints.rank.ddp import resumed

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.long]


@pytest.mark.parametrize(
    "name", ["accumulation", "static graph", "views that stay", "evaluation", "wrapped after the restore"]
)
def test_a_kill_at_each_step_leaves_the_bits_of_plain_ddp(name, crew, torchrun):
    usual = torchrun(3, partial(resumed.script, name, tracked=False)).results
    kills = [kill_at(f"place.step@{step}", step % 3) for step in range(1, resumed.STEPS)]
    assert crew(3, partial(resumed.script, name, tracked=True), *kills).results == usual
