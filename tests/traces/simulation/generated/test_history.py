"""The comparison notices what it claims to, on histories that are written by hand."""

import math

import pytest

from coxless_traces.simulation.generated.history import (
    ONCE,
    STATE,
    Attempt,
    History,
    Place,
    Saved,
    Site,
    difference,
)


def reference(rosters):
    """A weight that grows by the size of each step's roster, for three steps. The first calls `once`."""
    results, weight = {Site(Place(0, 0), 1, ONCE): {}}, 0.0
    for position in range(3):
        results[Site(Place(0, position), 0, STATE)] = {"position": position, "model.weight": weight}
        if Place(0, position) not in rosters:
            break
        weight += len(rosters[Place(0, position)])
    return results


def update(history, position, roster):
    history.began(attempt := Attempt(Place(0, position), roster))
    history.committed(attempt)


def see(history, position, weight, attempt=None):
    value = {"position": position, "model.weight": weight}
    history.saw("rank 0", Site(Place(0, position), 0, STATE), value, attempt, if_committed=attempt is not None)


def differences(history, is_complete=False):
    return list(history.differences(reference, is_complete=is_complete))


@pytest.mark.parametrize(
    ("seen", "wanted", "told"),
    [
        ({"w": [1.0, math.nan]}, {"w": [1.0 + 1e-9, math.nan]}, ""),
        ({"w": [1.0]}, {"w": [1.00001]}, "w is [1], and in plain torch [1.00001]"),
        ({"w": [1.0]}, {"w": [1.0, 1.0]}, "w is [1], and in plain torch [1, 1]"),
        ({"w": [math.nan]}, {"w": [0.0]}, "w is [nan], and in plain torch [0]"),
        ({}, {"mode": False}, "mode is missing, and in plain torch False"),
        ({"more": 1}, {}, "more is 1, and in plain torch missing"),
    ],
)
def test_values_may_differ_only_by_rounding(seen, wanted, told):
    assert difference(seen, wanted) == told


def test_a_value_is_compared_with_the_updates_that_were_in_the_model_when_it_was_seen():
    history = History()
    update(history, 0, (0, 1))
    see(history, 1, 2.0)
    update(history, 0, (0,))  # the job has resumed from the start
    see(history, 1, 1.0)
    assert differences(history) == []
    see(history, 1, 2.0)
    assert differences(history) == [
        "rank 0 sees the state at position 1 in loop 1 of the script: model.weight is 2, and in plain torch 1"
    ]


def test_an_update_that_is_repeated_with_another_rounding_replaces_the_later_ones():
    history, place = History(), Place(0, 0)
    history.committed(first := Attempt(place, (0, 1), mean=((1.0,),)))
    update(history, 1, (0, 1))
    history.committed(Attempt(place, (0, 1)))  # a rank that has not seen the mean
    assert history.updates == {**first.choices, Place(0, 1): (0, 1)}
    history.committed(second := Attempt(place, (0, 1), mean=((1.01,),)))
    assert history.updates == second.choices


def test_a_value_that_needs_a_committed_step_is_compared_only_in_one():
    history, attempt = History(), Attempt(Place(0, 0), (0,))
    see(history, 0, 7.0, attempt)
    assert differences(history) == []
    history.committed(attempt)
    assert len(differences(history)) == 1


def test_a_checkpoint_has_to_be_a_state_of_its_position():
    history = History()
    update(history, 0, (0, 1))
    history.saved = [Saved(1, {"model": {"model.weight": weight}}) for weight in (2.0, 0.0)]
    assert differences(history) == ["the checkpoint of position 1: model.weight is 0, and in plain torch 2"]


def test_a_job_that_has_ended_has_to_have_run_each_once():
    assert differences(History(), is_complete=True) == [
        "no rank has seen the state in once() at position 0 in loop 1 of the script"
    ]


@pytest.mark.parametrize(
    ("position", "seed", "state", "is_wrong"),
    [
        (0, 0, "a", False),
        (1, 0, "b", False),
        (0, 1, "b", False),
        (0, 0, "b", True),
        (1, 0, "a", True),
        (0, 1, "a", True),
    ],
)
def test_random_numbers_depend_on_the_position_and_the_seed_and_on_nothing_else(position, seed, state, is_wrong):
    history = History()
    history.drew("rank 0", Site(Place(0, 0), 0, "the loop body"), 0, ("a",))
    history.drew("rank 1", Site(Place(0, position), 0, "the loop body"), seed, (state,))
    assert bool(history.wrong) == is_wrong


@pytest.mark.parametrize(
    ("places", "rows", "is_wrong"),
    [([1, 2, 3], [0, 1, 2], False), ([1, 2], [1, 0], True), ([2], [2], True), ([2, 3], [1], True)],
    ids=["the next epoch", "another order at a retry", "a sample twice", "too few"],
)
def test_each_epoch_has_each_sample_once(places, rows, is_wrong):
    history = History()
    history.loaded("rank 0", [0, 1], [2, 0], samples=3, is_shuffled=True)
    history.loaded("rank 1", places, rows, samples=3, is_shuffled=True)
    assert bool(history.wrong) == is_wrong
