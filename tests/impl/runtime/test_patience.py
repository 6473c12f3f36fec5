"""How long a rank waits before it checks who is missing: on a virtual clock."""

import math
from datetime import timedelta
from typing import Any

import pytest

from coxless.protocol import advance, enter, keys
from coxless.protocol.values import DEAD, Beat, Listed, Member
from coxless.runtime.patience import FIRST_PAUSE, FIRST_WINDOW, LONGEST_WINDOW, RELAX_AFTER, SHORTEST, Patience
from tests.impl.virtual import Clock, VirtualStore, driver_on

LONGEST = 0.25
OTHER = Member(1, 1, "b")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock().installed(monkeypatch, "runtime.driver", "runtime.peers", "runtime.patience")


class Rank:
    """A rank that advances once in each period, without a store."""

    def __init__(self, clock: Clock, size: int = 4) -> None:
        self.clock, self.size, self.iteration = clock, size, 0
        self.patience = Patience(timedelta(seconds=LONGEST))
        self.begin_epoch("1")

    def begin_epoch(self, epoch: str) -> None:
        self.patience.begin_epoch(epoch, self.size, self.iteration)

    def advances(self, times: int, period: float) -> None:
        for _ in range(times):
            self.clock.now += period
            self.iteration += 1
            if self.iteration >= self.patience.next_window:
                self.patience.end_window(self.iteration, self.clock.now)

    @property
    def waits(self) -> float:
        return self.patience.at_barrier.total_seconds()


@pytest.mark.parametrize(
    ("period", "size", "patience"),
    [
        (0.001, 4, SHORTEST),
        (0.02, 4, 0.08),
        (0.05, 4, 0.2),
        (0.1, 4, LONGEST),
        (0.001, 100, 0.1),
        (0.001, 1000, LONGEST),
    ],
)
def test_the_patience_follows_the_time_between_two_iterations_and_grows_with_the_crew(
    clock: Clock, period: float, size: int, patience: float
) -> None:
    rank = Rank(clock, size)
    rank.advances(FIRST_WINDOW, 10 * period)
    assert rank.waits == LONGEST, "an epoch begins slowly"
    rank.advances(2 * FIRST_WINDOW, period)
    assert rank.waits == pytest.approx(patience)


def test_an_epoch_begins_with_the_longest_patience_also_where_the_clock_has_just_started(clock: Clock) -> None:
    clock.now = 0.0
    rank = Rank(clock)
    rank.advances(FIRST_WINDOW, 0.001)
    assert rank.waits == rank.patience.unwoken == LONGEST


@pytest.mark.parametrize("period", [0.001, 0.005, 0.02, 0.06, 0.12])
def test_in_a_steady_crew_the_winner_wakes_nobody(clock: Clock, period: float) -> None:
    rank = Rank(clock)
    for _ in range(3 * LONGEST_WINDOW):
        rank.advances(1, period)
        # The winner compares the time since it came to the barrier before.
        assert 1.5 * period < rank.patience.unwoken <= rank.waits


def test_a_new_epoch_begins_with_the_longest_patience_and_the_same_epoch_goes_on(clock: Clock) -> None:
    rank = Rank(clock)
    rank.advances(3 * FIRST_WINDOW, 0.005)
    rank.begin_epoch("1")
    assert rank.waits == SHORTEST
    rank.begin_epoch("2")
    assert rank.waits == rank.patience.unwoken == LONGEST


def test_a_crew_that_is_often_late_checks_in_vain_a_few_times_and_then_once_a_minute(clock: Clock) -> None:
    """Each tenth iteration takes 0.1 s longer than the others."""
    rank = Rank(clock)
    rank.advances(3 * FIRST_WINDOW, 0.001)
    began, in_vain = clock.now, 0
    while clock.now < began + 10 * RELAX_AFTER:
        rank.advances(9, 0.001)
        if rank.waits < 0.1:
            rank.patience.ran_out()
            in_vain += 1
        rank.advances(1, 0.101)
    doublings = math.ceil(math.log2(LONGEST / SHORTEST))
    assert 1 <= in_vain <= doublings + 10


def test_the_pauses_between_two_checks_double_up_to_the_longest_patience() -> None:
    patience = Patience(timedelta(seconds=LONGEST))
    for _ in range(2):
        patience.begin_pauses()
        pauses = [patience.next_pause(4).total_seconds() for _ in range(7)]
        assert pauses == pytest.approx([FIRST_PAUSE, 0.02, 0.04, 0.08, 0.16, LONGEST, LONGEST])
        assert {patience.next_pause(4).total_seconds() for _ in range(2000)} == {LONGEST}, "however long it takes"
    patience.begin_pauses()
    assert patience.next_pause(1000).total_seconds() == LONGEST
    patience.begin_pauses()
    assert [patience.next_pause(100).total_seconds() for _ in range(3)] == [0.1, 0.2, LONGEST]
    assert [patience.after_no(size).total_seconds() for size in (1, 30, 900)] == [0.002, 0.03, LONGEST]


def two_ranks(clock: Clock) -> tuple[VirtualStore, Any]:
    """A driver in an iteration with another rank, whose last heartbeat is there."""
    store = VirtualStore(clock)
    driver = driver_on(store, size=2, join_timeout=0.0)
    driver.run(enter(driver.state), deadline=clock.now + 60)
    driver.state.members = (Listed(driver.state.me, True), Listed(OTHER, True))
    store.data[keys.heartbeat(OTHER)] = str(Beat(1, 1, 0.0))
    return store, driver


@pytest.mark.parametrize(("flag", "noticed"), [("f", 0.03), ("o", LONGEST + 0.01)])
def test_a_rank_whose_step_failed_notices_soon_that_another_is_marked_dead(
    clock: Clock, flag: Any, noticed: float
) -> None:
    store, driver = two_ranks(clock)
    began = clock.now

    def marked() -> None:
        if clock.now > began:
            store.data[keys.heartbeat(OTHER)] = DEAD

    store.meanwhile = marked
    decision = driver.run(advance(driver.state, flag), deadline=clock.now + 60)
    assert [member.rank for member, _ in decision.members] == [0]
    assert clock.now - began <= noticed + 0.001


def test_a_rank_that_waits_for_a_live_one_looks_at_most_five_times_more(clock: Clock) -> None:
    store, driver = two_ranks(clock)
    store.calls.clear()
    began = clock.now

    def alive() -> None:
        store.data[keys.heartbeat(OTHER)] = DEAD if clock.now > began + 5 else str(Beat(1, 1, clock.now))

    store.meanwhile = alive
    driver.run(advance(driver.state, "f"), deadline=clock.now + 60)
    assert store.asked("wait", ":full") <= 5 / LONGEST + 5
