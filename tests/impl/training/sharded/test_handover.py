"""What the ranks of a replica log when it takes part again."""

from unittest.mock import Mock

import pytest

from coxless.training.driver.handover import _tell_of_losses
from coxless.training.machine.state import Freshness


@pytest.mark.parametrize("index", [0, 1])
def test_only_one_rank_of_a_replica_is_told_that_it_is_the_first_participant(index):
    context = Mock(machine=Mock(holds=False, first=True), settings=Mock(are_held=False), replica=Mock(index=index))
    context.plan.source = Mock(freshness=Freshness.CURRENT, position=5)
    _tell_of_losses(context)
    assert context.warn_once.call_count == (index == 0)
