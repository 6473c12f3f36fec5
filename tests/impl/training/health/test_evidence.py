"""Which reports of the others count against a rank."""

from types import SimpleNamespace

import pytest

import coxless
from coxless.protocol import keys
from coxless.protocol.notes import HealthReport, encode_note, health_of
from coxless.training.health.evidence import Evidence


@pytest.mark.parametrize(("rejoined", "made_in", "counts"), [(False, 3, True), (True, 3, False), (True, 4, True)])
def test_a_restarted_rank_is_not_blamed_for_the_silence_of_its_dead_process(store, rejoined, made_in, counts):
    with coxless.join(store, rank=0, world_size=1) as crew:
        crew.advance()
        survivor, evidence = crew.member._replace(rank=1), Evidence(crew)
        report = HealthReport(str(survivor), iteration=made_in, unreachable="0")
        evidence._read = {keys.published(health_of(1)): encode_note(report)}.get
        iteration = SimpleNamespace(number=4, rejoined=rejoined, participants=(survivor, crew.member))
        assert evidence.reports(iteration) == ({1: report} if counts else {})
