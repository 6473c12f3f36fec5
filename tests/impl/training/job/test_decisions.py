"""Decisions of the training machine that a search with two or three ranks does not tell apart."""

import pytest

from coxless.training.driver.crew_effects import _stake
from coxless.training.machine.rendezvous import plan
from coxless.training.machine.restore import Ending, applicable_ending
from coxless.training.machine.state import Freshness, Kind, State, Status
from coxless.training.machine.steps import may_save


@pytest.mark.parametrize(("since", "juniors"), [((1, 1), False), ((1, 5), True)])
def test_there_are_juniors_only_if_a_participant_has_come_later_than_another(since, juniors):
    """Each of their updates may cost a further collective."""
    row = Status(*[0] * len(Status._fields))._replace(freshness=Freshness.CURRENT, kind=Kind.LOOP, total=9)
    assert plan([row._replace(rank=rank, since=each) for rank, each in enumerate(since)]).juniors is juniors


@pytest.mark.parametrize("owner", [0, 1000])
def test_the_next_rank_saves_at_the_end_in_place_of_a_missing_first_one(owner):
    ranks = range(owner, owner + 3)
    closing = State(0, freshness=Freshness.CURRENT, kind=Kind.CLOSE, gap=True, owner=owner, roster=frozenset(ranks))
    assert [may_save(closing._replace(rank=rank)) for rank in ranks[1:]] == [True, False]


@pytest.mark.parametrize(
    ("kind", "total", "binds"), [(Kind.LOOP, 9, True), (Kind.LOOP, 10, False), (Kind.ONCE, 10, True)]
)
def test_only_a_loop_with_a_higher_total_trains_on_after_the_jobs_ending(kind, total, binds):
    ending = Ending(position=9, total=9, owner=0, roster=frozenset({0}))
    assert applicable_ending(ending, State(0, kind=kind, total=total)) == (ending if binds else None)


def test_of_two_holders_the_one_that_has_to_write_the_results_is_evicted_last():
    closing = State(0, freshness=Freshness.CURRENT, kind=Kind.CLOSE, position=9, owner=0)
    assert _stake(closing) > _stake(closing._replace(rank=1)) == _stake(closing._replace(kind=Kind.LOOP))
