"""A job takes more ranks than it began with, as the error of such a rank says."""

import re
import threading
from functools import partial

import pytest

import coxless
from coxless.protocol import keys
from coxless.protocol.values import parse_record
from tests.impl.crews import inside
from tests.impl.training.ranks import Rank, digest, same_as_alone, together
from tests.project.tiers.polling import until

TOTAL = 6


@pytest.mark.slow
@pytest.mark.usefixtures("loopback")
def test_a_rank_beyond_the_world_size_joins_the_training_as_its_error_says(store):
    join, training = partial(coxless.join, store, run_id="job"), threading.Barrier(3, timeout=30)
    with pytest.raises(ValueError, match="To add this rank to a running job") as refusal:
        join(rank=2, world_size=2)
    advised = int(re.search(r"give it world_size=(\d+)", str(refusal.value))[1])

    def somebody_waits():
        return parse_record(inside(store, "job").get(keys.REGISTER).decode()).attention

    def founder(number):
        with join(rank=number, world_size=2) as crew:
            rank = Rank(crew)
            for step in rank.trainer.steps(TOTAL):
                rank.learn(step)
                if step.position == 1:
                    training.wait()
                    until(somebody_waits)
        return rank

    def newcomer():
        training.wait()
        with join(rank=2, world_size=advised) as crew:
            rank = Rank(crew)
            rank.train(TOTAL)
        return rank

    first, second, third = together([partial(founder, 0), partial(founder, 1), newcomer])
    assert (first.applied[0][1], first.applied[-1][1]) == (2, 3)
    same_as_alone([first, second], TOTAL)
    assert digest(third.model) == digest(first.model)
