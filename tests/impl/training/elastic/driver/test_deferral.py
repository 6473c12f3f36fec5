"""A rank that joins gets large parameters into the model that it has built, and is no holder before that."""

from functools import partial

import numpy as np
import pytest
import torch

from coxless.training.elastic.driver.committed import CommittedState, Detached
from coxless_traces.testkit import CrewFailed, kill_at
from tests.impl.training.elastic.driver import large
from tests.impl.training.elastic.driver.large import BODY, EXPECTED, HEAD

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.fixture
def rejoin(crew, tmp_path):
    """Rank 1 is killed and comes back. Returns what the last process of each rank tells, but the result."""

    def run(ranks, *arguments, at="step@2", **options):
        ended = crew(ranks, partial(large.run, *arguments, **options), kill_at(f"place.{at}", 1), cwd=tmp_path)
        assert [result for result, *_ in ended.results] == [EXPECTED] * ranks
        return [told[1:] for told in ended.results]

    return run


@pytest.mark.processes
@pytest.mark.parametrize("at", ["step@2", pytest.param("end@0", marks=pytest.mark.long)])
def test_only_what_differs_from_the_built_model_comes_and_only_to_the_joiner_in_place(rejoin, at):
    holder, joiner, other = rejoin(3, at=at)
    assert holder == other == (["whole"], 0)
    assert joiner[0] == ["in place"]
    assert 8 * HEAD <= joiner[1] < 8 * BODY


@pytest.mark.processes
@pytest.mark.long_after_first
@pytest.mark.parametrize(
    "resume",
    [
        large.writes_in_between,
        large.never_receives,
        large.only_holders_receive,
        large.only_rank_1_receives,
        large.behind_a_barrier,
        large.raises_before,
    ],
)
def test_a_set_up_that_spoils_the_deferral_gets_the_whole_state_at_no_cost_of_an_attempt(rejoin, resume):
    assert rejoin(2, resume)[1][0] == ["deferred", "whole"]


@pytest.mark.processes
@pytest.mark.long
def test_parameters_that_have_another_shape_or_dtype_at_that_time_come_into_new_memory(rejoin):
    assert rejoin(2, large.has_other_parameters_at_first)[1][0] == ["deferred"]


@pytest.mark.processes
@pytest.mark.long
def test_the_joiner_has_a_say_in_the_comparison_of_its_first_attempt(rejoin):
    with pytest.raises(CrewFailed, match=r"DivergedError.* at position 2 "):
        rejoin(2, large.writes_afterwards)


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("dies", [0, 1], ids=["source", "joiner"])
def test_a_death_in_the_transfer_costs_the_other_holders_nothing(rejoin, dies):
    assert rejoin(3, dies=dies)[2] == (["whole", "whole"], 0)


@pytest.mark.processes
@pytest.mark.long
def test_a_joiner_whose_only_source_dies_is_no_holder_and_the_job_starts_over(rejoin):
    assert rejoin(2, large.holder_dies_before, start_over=True)[1][0] == ["deferred"]


@pytest.mark.processes
@pytest.mark.long
def test_a_joiner_whose_only_source_dies_goes_on_from_the_checkpoint(rejoin, tmp_path):
    assert rejoin(2, large.holder_dies_before, checkpoint=tmp_path / "saved", every=1)[1][0] == ["deferred", "whole"]


@pytest.mark.processes
@pytest.mark.long
def test_a_job_does_not_start_over_on_a_model_that_outlives_the_entry_and_was_filled(rejoin):
    with pytest.raises(CrewFailed, match=r"rank 1 .* a model that outlives it has got trained weights"):
        rejoin(2, large.holder_dies_after, start_over=True, outlives=True)


@pytest.mark.processes
@pytest.mark.long
def test_a_tracked_script_ends_as_without_the_fault_and_its_survivors_copy_nothing(crew):
    calm, disturbed = (crew(3, large.tracked, *faults).results for faults in ((), [kill_at("place.step@6", 0)]))
    assert disturbed == tuple((calm[0][0], 0, [way]) for way in ("deferred", "whole", "whole"))


# --- The copy before a re-entry


def copied(**model):
    state = CommittedState()
    state.savepoint = Detached({"model": model})
    del model
    state.detach()
    return state


def test_memory_that_nothing_else_refers_to_is_not_copied():
    flat = torch.arange(6.0)
    state, address = copied(first=flat[:3], second=flat[3:], tied=flat[:3]), flat.data_ptr()
    del flat
    state.copy()
    assert [each.data_ptr() - address for each in state.resumed(0).shared["model"].values()] == [0, 12, 0]


@pytest.mark.parametrize(
    "make",
    [
        lambda: (kept := torch.nn.Parameter(torch.ones(2, 2)), kept),
        lambda: (whole := torch.ones(2, 2), whole[1]),
        lambda: ((whole := torch.ones(2, 2)).t(), whole.numpy()),
        lambda: (torch.from_numpy(array := np.ones((2, 2))), array),
    ],
    ids=["a parameter", "a view", "an array of it", "the array that it was made of"],
)
def test_a_write_through_anything_that_outlives_the_entry_does_not_reach_the_savepoint(make):
    tensor, outliving = make()
    state = copied(weight=tensor, tied=tensor)
    del tensor
    state.copy()
    with torch.no_grad():
        outliving[:] = 7
    model = state.resumed(0).shared["model"]
    assert model["weight"].tolist() == [[1, 1], [1, 1]]
    assert model["tied"].data_ptr() == model["weight"].data_ptr()
