"""What `keep` and `register` add to the state is rolled back, reaches a rank that joins, and is saved."""

import copy
from collections import defaultdict
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn

from coxless.errors import StateLostError
from coxless.training import DataParallel
from coxless.training.state.object_snapshots import SMALL
from tests.impl.training.joining import TOTAL, learn, with_a_joiner
from tests.impl.training.ranks import Crew, Harbour, break_connection, build

pytestmark = pytest.mark.usefixtures("loopback")

LARGE = SMALL // 4 + 1
"""Elements of float32."""


def trainer_alone(store, **options):
    return DataParallel(Crew(Harbour(store, 1), 0), *build(0), **options)


def steps_failing_at(trainer, total, *positions):
    """Yields each attempt after its backward pass. For each time that a position is named, one attempt at it fails."""
    left = list(positions)
    trainer.local("left")
    for step in trainer.steps(total):
        learn(trainer, step, 0)
        yield step
        if step.position in left:
            left.remove(step.position)
            break_connection(trainer)
    assert not left


def test_values_change_once_for_each_position_however_often_it_is_attempted(store):
    trainer = trainer_alone(store)
    kept = trainer.keep(count=0, seen={"positions": []}, total=torch.zeros(2))
    for step in steps_failing_at(trainer, 5, 0, 3, 3):
        kept.count += 1
        kept.seen["positions"].append(step.position)
        kept.total += step.position
        assert trainer.state_dict()["values"]["seen"] == {"positions": list(range(step.position))}
    assert (kept.count, kept.seen, kept.total.tolist()) == (5, {"positions": [0, 1, 2, 3, 4]}, [10, 10])


def test_a_value_that_a_failed_attempt_has_made_is_gone(store):
    trainer = trainer_alone(store)
    kept, found = trainer.keep(), []
    for _ in steps_failing_at(trainer, 2, 0):
        found.append(hasattr(kept, "made"))
        kept.made = True
    assert found == [False, False, True]


@pytest.mark.parametrize("mode", [nullcontext, torch.inference_mode])
def test_a_large_best_state_that_a_failed_attempt_has_replaced_comes_back_without_a_copy(store, caplog, mode):
    trainer = trainer_alone(store)
    kept, found, made = trainer.keep(best_state=None), [], {}
    trainer.local("made")
    for step in steps_failing_at(trainer, 4, 2):
        if kept.best_state is not None:
            found.append(kept.best_state["weight"].unique().item())
            assert kept.best_state["weight"] is made[step.position - 1]
        with mode():
            made[step.position] = torch.full((LARGE,), float(step.position))
        kept.best_state = {"weight": made[step.position]}
    assert found == [0, 1, 1, 2]
    assert not caplog.messages


def test_a_large_value_that_each_step_writes_is_rolled_back_in_the_first_step_too(store):
    trainer = trainer_alone(store)
    kept = trainer.keep(large=torch.zeros(LARGE), count=0)
    kept.large.share_memory_()  # so it has no copy-on-write clone, as on a GPU
    for _ in steps_failing_at(trainer, 3, 0, 0, 1):
        kept.large += 1
        kept.count += 1
    assert (kept.count, kept.large.unique().item()) == (3, 3)


@pytest.mark.parametrize(
    ("fails", "is_shared", "is_lost"), [((2, 3, 3), True, False), ((1,), True, True), ((1, 1, 3), False, False)]
)
def test_a_large_registered_object_is_copied_from_its_second_write_on(store, fails, is_shared, is_lost):
    """Positions 1 to 4 write. Without copy-on-write the very first write cannot be undone, and the training stops."""
    trainer, average = trainer_alone(store), nn.Module()
    average.register_buffer("weight", torch.zeros(LARGE).share_memory_() if is_shared else torch.zeros(LARGE))
    trainer.register("average", average)
    with pytest.raises(StateLostError) if is_lost else nullcontext():
        for step in steps_failing_at(trainer, 5, *fails):
            if step.position:
                average.weight += 1
    assert (trainer.position, average.weight.unique().item()) == ((1, 1) if is_lost else (5, 4))


def test_values_reach_a_rank_that_joins(store):
    def body(trainer, step, rank):
        kept = trainer.keep()
        kept.history.append((step.position, f"at {step.position}"))
        kept.total += step.position
        if step.position == 1:
            kept.best = {"loss": 0.1, "weight": torch.arange(3)}
        learn(trainer, step, rank)

    def prepare(trainer):
        trainer.keep(history=[], total=torch.zeros(()), best=float("inf"))

    ranks = with_a_joiner(store, build, body, prepare=prepare)
    assert 0 < len(ranks[2].positions) < TOTAL - 1
    for kept in (rank.trainer.keep() for rank in ranks):
        assert kept.history == [(position, f"at {position}") for position in range(TOTAL)]
        assert kept.total.item() == sum(range(TOTAL))
        assert (kept.best["loss"], kept.best["weight"].tolist()) == (0.1, [0, 1, 2])


def test_a_later_run_goes_on_with_the_values_of_the_checkpoint(store, tmp_path):
    def run(total):
        trainer = trainer_alone(store, checkpoint=tmp_path, every=2)
        kept, attempts = trainer.keep(positions=[]), 0
        trainer.local("attempts")
        for step in steps_failing_at(trainer, total):
            kept.positions.append(step.position)
            attempts += 1
        return kept.positions, attempts

    assert run(3) == ([0, 1, 2], 3)
    assert run(5) == ([0, 1, 2, 3, 4], 2)
    for saved in map(torch.load, tmp_path.glob("position-*.pt")):
        assert saved["values"] == {"positions": list(range(saved["position"]))}


@pytest.mark.parametrize("declared_first", [True, False])
def test_a_loaded_value_wins_over_the_initial_one_which_serves_where_a_state_has_none(store, declared_first):
    trainer = trainer_alone(store)
    without = copy.deepcopy(trainer.state_dict())
    if declared_first:
        trainer.keep(best=9.0, seen=[[]], total=torch.zeros(()))
    trainer.load_state_dict({**without, "values": {"best": 0.5}})
    kept = trainer.keep() if declared_first else trainer.keep(best=9.0, seen=[[]], total=torch.zeros(()))
    assert (kept.best, kept.seen, kept.total.item()) == (0.5, [[]], 0)
    kept.seen[0].append(1)
    kept.total += 1
    trainer.load_state_dict(without)
    assert (kept.best, kept.seen, kept.total.item()) == (9.0, [[]], 0)


def test_a_number_of_numpy_is_kept_as_one_of_python(store):
    kept = trainer_alone(store).keep(best=np.float32(0.5), epoch=np.int64(3))
    assert [(type(each), each) for each in (kept.best, kept.epoch)] == [(float, 0.5), (int, 3)]


@pytest.mark.parametrize(
    ("value", "told"),
    [
        ({1, 2}, "a set cannot be sent"),
        ({"model": [nn.ReLU()]}, r"a ReLU cannot be sent \(at \['model'\]\[0\]\)"),
        (np.zeros(2), "a ndarray cannot be sent"),
        ([defaultdict(list)], "a defaultdict would arrive as a plain dict"),
        (np.add, "a ufunc cannot be sent"),
    ],
)
def test_a_value_that_cannot_be_sent_is_refused_by_its_name_and_the_old_one_stays(store, value, told):
    trainer = trainer_alone(store)
    with pytest.raises(TypeError, match=f"the value 'best' cannot be kept: {told}"):
        trainer.keep(best=value)
    kept = trainer.keep(best=1)
    with pytest.raises(TypeError, match=f"the value 'best' cannot be kept: {told}"):
        kept.best = value
    assert kept.best == 1


def test_what_cannot_be_sent_and_is_put_into_a_kept_list_is_told_in_that_step(store):
    trainer = trainer_alone(store)
    kept = trainer.keep(history=[])
    with pytest.raises(TypeError, match=r"a set cannot be sent \(at \['history'\]\[0\]\)"):  # noqa: PT012
        for _ in trainer.steps(3):
            kept.history.append(set())
    assert (trainer.position, kept.history) == (0, [])


def test_a_name_that_is_taken_or_unknown_is_told(store):
    trainer = trainer_alone(store)
    with pytest.raises(ValueError, match="'state_dict' cannot be the name of a value"):
        trainer.keep(state_dict={})
    with pytest.raises(AttributeError, match=r"no value 'bets' is kept: give it to keep\(\)"):
        _ = trainer.keep(best=1).bets


def test_a_large_tensor_that_a_resume_has_made_is_rolled_back_at_its_first_write(store, tmp_path):
    for total in (1, 3):
        trainer, positions = trainer_alone(store, checkpoint=tmp_path, every=100), []
        trainer.local("positions")
        kept = trainer.keep(total=None)  # so the script has no tensor that the resume could fill
        for step in steps_failing_at(trainer, total, total - 1):
            positions.append(step.position)
            if step.position == 0:
                kept.total = torch.zeros(LARGE)
            elif step.position == 2:
                kept.total += 1
    assert kept.total.unique().tolist() == [1]
    assert positions == [1, 2, 2]  # the checkpoint would give the same value, with a step lost
