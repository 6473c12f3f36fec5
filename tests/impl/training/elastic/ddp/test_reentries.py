"""DDP in an elastic function, over many re-entries."""

from datetime import timedelta
from functools import partial

import pytest
from bench.elastic import reentries

from coxless_traces.testkit import fail_every_collective
from tests.impl.training.elastic.ddp import resumed

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.long]


def test_threads_descriptors_models_and_memory_stay_level_over_200_reentries(crew):
    ended = crew(2, partial(reentries.train, 202), *reentries.failures(200), timeout=timedelta(minutes=5))
    for measured in ended.results:
        assert len(measured) == 200
        assert {each.models for each in measured} == {1}
        early, late = measured[10:60], measured[-50:]
        # A closed group's threads may still be ending, so the least of many counts.
        for name in ("threads", "descriptors"):
            assert min(getattr(each, name) for each in late) <= min(getattr(each, name) for each in early), name
        # The weight, its gradient, the two moments, and the undo copies of three of these, which a small model keeps.
        assert max(each.copies for each in measured) <= 7
        # One model with its moments and its bucket is over 1 MB, so a leak of that would show as 140 MB.
        assert min(each.resident for each in late) - min(each.resident for each in early) < 20e6


def test_a_failure_at_each_step_leaves_the_bits_of_plain_ddp_in_each_configuration(crew, torchrun):
    names = ["accumulation", "static graph", "views that stay", "evaluation", "wrapped after the restore"]
    usual = torchrun(3, partial(resumed.scripts, names, elastic=False)).results
    ended = crew(3, partial(resumed.scripts, names, elastic=True), fail_every_collective(positions=range(2, 100)))
    assert [name for name in names if [each[name] for each in ended.results] != [each[name] for each in usual]] == []
    assert len(ended.failed) > 2 * len(names) * (resumed.STEPS - 1)
