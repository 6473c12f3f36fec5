"""When a rank that waits in a collective asks for trouble, and which answers end the wait."""

import threading
from itertools import accumulate, count, islice, takewhile

import pytest
import torch

from coxless._internal.reasons import death_of
from coxless.training import CollectiveError
from coxless.training.group.watch_schedule import WatchSchedule
from tests.impl.training.ranks import with_groups

pytestmark = pytest.mark.usefixtures("loopback")


def questions(schedule, seconds):
    """When it asks in a wait of this length."""
    asked = list(takewhile(lambda at: at < seconds, accumulate(pause for pause, _ in schedule.pauses())))
    schedule.note(seconds)
    return asked


@pytest.mark.parametrize("waits", [[0.001], [0.02], [0.04], [0.3], [0.001, 0.0, 0.002, 0.2], [0.01, 0.018]])
def test_steady_waits_ask_no_more_often_than_after_50_ms_and_then_every_100(waits):
    schedule = WatchSchedule(3)
    asked = [len(questions(schedule, seconds)) for seconds in waits * 40]
    usual = [len(list(takewhile(seconds.__gt__, count(0.05, 0.1)))) for seconds in waits * 40]
    assert asked[16:] == usual[16:]


def test_an_unusual_wait_asks_soon_also_after_a_slow_first_step_and_later_in_a_large_group():
    schedule = WatchSchedule(3)
    for seconds in (2.0, 0.001, 0.001):
        questions(schedule, seconds)
    asked = questions(schedule, 10.0)
    assert asked[:3] == pytest.approx([0.005, 0.01, 0.015]) and len(asked) < 100 + 10
    assert list(islice(WatchSchedule(1000).pauses(), 2)) == [(0.05, False), (0.1, False)]


@pytest.mark.parametrize(("reason", "asked"), [(death_of(1), 1), ("the step failed on rank 1", 6)])
def test_only_a_death_ends_a_wait_before_50_ms(store, reason, asked):
    connected, over, calls = threading.Barrier(2), threading.Event(), []

    def body(group):
        connected.wait(20)  # or the abort could reach the other rank within its rendezvous
        if group.index == 1:
            return over.wait(20)
        group._watch = lambda: calls.append(None) or reason
        with pytest.raises(CollectiveError, match=reason):
            group.all_reduce(torch.ones(4))
        over.set()
        return len(calls)

    assert with_groups(store, 2, body) == [asked, True]
