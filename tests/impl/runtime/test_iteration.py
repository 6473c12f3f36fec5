"""What a rank is told of an iteration, from the decision and the last iteration that it took part in."""

from typing import Any

import pytest

from coxless.protocol import Decision
from coxless.protocol.values import Listed, Member, Record
from coxless.runtime.iteration import Iteration, iteration_from

A, B, C, A2 = Member(0, 1, "a"), Member(1, 1, "b"), Member(2, 1, "c"), Member(0, 2, "a")


def told(
    number: int, epoch: int, *listed: Listed, previous: Iteration | None, me: Member = A, **changes: Any
) -> Iteration:
    usual: dict[str, Any] = {"committed": True, "attention": False, "winner": B, **changes}
    return iteration_from(Decision(Record("f", number, f"{epoch}-0123456789ab", **usual), listed, me), previous)


FOUNDED = told(1, 1, Listed(A, False), Listed(B, False), previous=None)


def test_at_founding_all_have_joined_and_nobody_holds_the_state() -> None:
    assert FOUNDED.rejoined
    assert (FOUNDED.joined, FOUNDED.left, FOUNDED.holders, FOUNDED.source) == ((A, B), (), (False, False), None)


def test_an_iteration_later_in_the_same_epoch_everybody_holds_it() -> None:
    """The list still says who held it when the epoch began."""
    following = told(2, 1, Listed(A, False), Listed(B, False), previous=FOUNDED, committed=False)
    assert (following.number, following.holders, following.committed, following.rejoined) == (
        2,
        (True, True),
        False,
        False,
    )
    assert (following.joined, following.left, following.winner) == ((), (), B)
    without = told(2, 1, Listed(A, False), Listed(B, False), previous=None)
    assert without.holders == (True, True)


def test_a_new_epoch_says_who_came_who_went_and_from_whom_the_state_is_to_be_had() -> None:
    changed = told(2, 2, Listed(A, False), Listed(C, True), previous=FOUNDED)
    assert (changed.joined, changed.left, changed.holders, changed.source) == ((C,), (B,), (False, True), 1)
    assert (changed.index, changed.me, changed.holds, changed.world_size) == (0, A, False, 2)
    assert not changed.rejoined
    seen_by_c = told(2, 2, Listed(A, True), Listed(C, False), previous=None, me=C)
    assert (seen_by_c.index, seen_by_c.holds, seen_by_c.rejoined) == (1, False, True)


def test_whoever_missed_an_iteration_or_is_another_process_has_to_receive_the_state() -> None:
    assert told(3, 1, Listed(A, True), Listed(B, True), previous=FOUNDED).rejoined
    assert told(3, 3, Listed(A, True), Listed(B, True), previous=FOUNDED).rejoined
    assert told(2, 2, Listed(A2, False), Listed(B, True), previous=FOUNDED, me=A2).rejoined


@pytest.mark.parametrize("epoch", [9, 300, 1])
@pytest.mark.parametrize(("number", "rejoined"), [(300, True), (301, False), (302, True)])
def test_only_the_next_iteration_follows_without_a_gap(number: int, epoch: int, rejoined: bool) -> None:
    before = told(300, 9, Listed(A, True), Listed(B, True), previous=None)
    now = told(number, epoch, Listed(A, True), Listed(B, False), previous=before, me=Member(*A))
    assert (now.number, now.epoch.partition("-")[0], now.rejoined) == (number, str(epoch), rejoined)
    assert now.holders == (True, number > epoch)


@pytest.mark.parametrize(("was", "now"), [(A, A2), (A2, A)])
def test_another_incarnation_has_rejoined_even_in_the_next_iteration(was: Member, now: Member) -> None:
    assert told(
        2, 2, Listed(now, False), previous=told(1, 1, Listed(was, False), previous=None, me=was), me=now
    ).rejoined
