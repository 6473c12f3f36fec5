"""Whose state counts, by what the participants say of themselves."""

import pytest

from coxless.training import DivergedError
from coxless.training.divergence.comparison import compare
from coxless.training.group.agreement import halves, odd_ones
from coxless.training.machine.rendezvous import plan, status
from coxless.training.machine.state import Freshness, Kind, Plan, State, Verdict
from coxless.training.state.structure import differences
from tests.impl.training.joining import COMES_AT, same, with_a_joiner
from tests.impl.training.ranks import Iteration, Member, build


def participants(*holders: int) -> Iteration:
    """Those of ranks 4, 5, 6; who of them holds the state, by index."""
    members = tuple(Member(rank, 1, "x") for rank in (4, 5, 6))
    return Iteration(9, "e", members, 0, tuple(index in holders for index in range(3)), committed=False, rejoined=False)


def says(position: int = 0, freshness: Freshness = Freshness.FRESH, floor: int = 0) -> State:
    return State(rank=0, kind=Kind.LOOP, total=100, position=position, freshness=freshness, floor=floor)


def planned(*states: State) -> Plan:
    return plan([status(state._replace(rank=rank)) for rank, state in enumerate(states)])


NEW, TORN, LOADED, HOLDS = says(), says(8, Freshness.TORN), says(5, Freshness.STALE), says(5, Freshness.CURRENT)


@pytest.mark.parametrize(
    ("states", "source"),
    [
        ([NEW, NEW, NEW], 0),
        ([NEW, LOADED, says(7, Freshness.STALE)], 2),
        ([TORN, LOADED, NEW], 1),
        ([NEW, says(0, Freshness.STALE), says(0, Freshness.STALE)], 1),
        ([says(9, Freshness.STALE), HOLDS, HOLDS], 1),
        ([NEW, TORN, HOLDS], 2),
        ([NEW, HOLDS._replace(since=7), HOLDS._replace(since=1)], 2),
    ],
)
def test_the_state_comes_from_whoever_holds_it_or_else_from_the_furthest(states: list[State], source: int) -> None:
    assert (planned(*states).verdict, planned(*states).source.rank) == (Verdict.GO, source)


def test_where_the_training_had_begun_only_a_state_that_somebody_trained_or_loaded_goes_on() -> None:
    """This holds also where only one rank has heard of the training."""
    heard = says(floor=1)
    assert planned(NEW, heard, NEW).verdict is Verdict.LOST
    outcome = planned(NEW, heard, says(1, Freshness.STALE))
    assert (outcome.verdict, outcome.source.rank) == (Verdict.GO, 2)


@pytest.mark.slow
@pytest.mark.usefixtures("loopback")
@pytest.mark.parametrize("position", [2, 40])
def test_a_state_that_is_further_than_that_of_the_crew_is_not_dropped_without_a_word(store, caplog, position) -> None:
    """One rank alone had a checkpoint, and came after the others had begun without it."""

    def load(trainer):
        if trainer.crew.member.rank == 2:
            trainer.load_state_dict({**trainer.state_dict(), "position": position})

    assert same(*with_a_joiner(store, build, prepare=load))
    told = f"rank 2 brings a state of position 40, and the others go on from position {COMES_AT}: what it brings is"
    assert {each.partition(" dropped")[0] for each in caplog.messages} == ({told} if position == 40 else set())


def test_half_an_update_is_no_state() -> None:
    assert planned(TORN, TORN, TORN).verdict is Verdict.LOST


def test_the_same_weights_at_another_position_are_another_state() -> None:
    weights = halves(7 << 32 | 9)
    compare(participants(0, 1, 2), (0, 2), [(3, weights), (4, weights), (3, weights)])
    told = "ranks 4, 6 at position 3 with weights 0000000700000009; rank 5 at position 4 with weights 0000000700000009"
    with pytest.raises(DivergedError, match=told):
        compare(participants(0, 1, 2), (0, 1, 2), [(3, weights), (4, weights), (3, weights)])


def test_most_are_right_and_the_first_where_two_values_are_equally_frequent() -> None:
    assert odd_ones("abbab", range(5)) == (1, [0, 3])
    assert odd_ones("abbab", (0, 1, 2, 3)) == (0, [1, 2])
    assert odd_ones("abbab", (3,)) == (3, [])


def test_the_first_differences_are_told_and_how_many_there_are() -> None:
    mine, theirs = {"a": "1", "b": "2", "c": "3"}, {"a": "1", "b": "4", "d": "5"}
    assert (
        differences(mine, theirs)
        == "b is 2 here and 4 there; d is missing here and 5 there; c is 3 here and missing there"
    )
    many = differences(dict.fromkeys("abcdef", "x"), {})
    assert many.count("missing there") == 4
    assert many.endswith("; d is x here and missing there, and 2 more")
