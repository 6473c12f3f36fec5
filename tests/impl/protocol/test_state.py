"""Which keys a rank deletes when it accepts a decision or is left behind, and what it forgets."""

import pytest

from coxless.protocol import RankState, keys
from coxless.protocol.state import NOTHING
from coxless.protocol.values import NO_EPOCH, Listed, Member, Record

ME, OTHER = Member(0, 1, "a"), Member(1, 1, "b")
BOTH = (Listed(ME, True), Listed(OTHER, True))


def fresh(text):
    """An equal text that is another object, as each reply of a store is."""
    return text[:1] + text[1:]


def record(k, epoch, winner=OTHER):
    return Record("f", k, fresh(epoch), committed=True, attention=False, winner=winner)


def at_barrier(k, epoch="1-m", written=()):
    state = RankState(0, 2, 1, nonce="a", generation="f", me=ME)
    state.start_barrier(record(k, epoch), BOTH, member=True)
    state.written = dict.fromkeys(map(fresh, written), BOTH)
    return state


def doomed(barriers, lists):
    return sorted([*(key for k in barriers for key in keys.barrier(k)), *map(keys.members, lists)])


@pytest.mark.parametrize(
    ("k", "old", "new", "winner", "barriers", "lists"),
    [
        (0, NO_EPOCH, "1-m", Member(*ME), [], []),
        (1, "1-m", "1-m", Member(*ME), [0], []),
        (6, "1-m", "7-m", Member(*ME), [5], ["1-m"]),
        (9, "9-m", "10-m", Member(*ME), [8], ["9-m"]),
        (6, "1-m", "7-m", OTHER, [], []),
        (6, "1-m", "7-m", Member(0, 0, "a"), [], []),
    ],
)
def test_only_the_winner_deletes_the_barrier_before_and_the_replaced_list(k, old, new, winner, barriers, lists):
    state = at_barrier(k, old)
    state.decide(record(k + 1, new, winner), BOTH)
    assert sorted(state.deletions) == doomed(barriers, lists)


@pytest.mark.parametrize(
    ("k", "now", "epoch", "barriers", "lists"),
    [
        (0, 1, "1-z", [], []),
        (0, 2, "1-z", [0], []),
        (1, 2, "2-m", [0], []),
        (1, 3, "2-m", [0, 1], ["1-m"]),
        (7, 7, "7-m", [], []),
        (7, 6, "1-a", [], []),
        (7, 8, "8-m", [6], []),
        (7, 9, "1-m", [6, 7], []),
        (6, 8, "1-a", [5, 6], ["1-m"]),
        (7, 30, "20-m", [6, 7], ["1-m"]),
    ],
)
def test_a_rank_that_is_left_behind_deletes_what_it_may_have_written_too_late(k, now, epoch, barriers, lists):
    state = at_barrier(k)
    state.leave_behind(record(now, epoch), None)
    assert sorted(state.deletions) == doomed(barriers, lists)
    assert (state.record.iteration, state.is_member) == (now, False)


def test_a_proposed_list_is_deleted_only_once_the_register_has_moved_on_with_another():
    written = ("301-a", "301-m", "301-z")
    decided, behind, level = (at_barrier(300, written=written) for _ in range(3))
    decided.decide(record(301, "301-m"), BOTH)
    behind.leave_behind(record(301, "301-m"), None)
    level.leave_behind(record(int("300"), "300-m"), None)
    assert sorted(decided.deletions) == doomed([], ["301-a", "301-z"])
    assert sorted(behind.deletions) == doomed([299], ["301-a", "301-z"])
    assert level.deletions == []


def test_nothing_of_one_barrier_is_known_at_the_next():
    state = at_barrier(3, written=["4-a"])
    state.flag, state.signed, state.full, state.news = "f", True, True, record(4, "4-m")
    state.missing = state.seen = (OTHER,)
    state.signatures_in("1.1-b.o,")
    state.start_barrier(record(3, "1-m"), BOTH, member=True)
    assert state == at_barrier(3)
    assert (state.flag, state.signed, state.full, state.news) == ("j", False, False, NOTHING)


def test_a_new_process_has_done_nothing():
    state = RankState(0, 2, 1, nonce="a", generation="f")
    assert (state.is_member, state.signed, state.full, state.record.iteration) == (False, False, False, -1)


@pytest.mark.parametrize(("rank", "replaces"), [("299", False), ("300", True), ("301", False)])
def test_a_process_replaces_only_one_of_its_own_rank_also_in_a_large_crew(rank, replaces):
    assert Member(300, 2, "a").replaces(Member(int(rank), 1, "a")) == replaces
