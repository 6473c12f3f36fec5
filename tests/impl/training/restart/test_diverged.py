"""A training that diverges keeps its last finite checkpoint, and continues from it."""

import errno
from math import inf, nan

import pytest
import torch

from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.state.training_state import TrainingState
from tests.impl.training.restart.test_checkpoints import TRAINS, positions


def state_at(position, *, frozen=False, **values):
    """A real state, with these values in the first element of its parts."""
    model, loose = torch.nn.Linear(2, 2), torch.nn.Parameter(torch.ones(2))
    model.register_buffer("mask", torch.full((2,), -inf))
    optimizer = torch.optim.Adam([*model.parameters(), loose])
    (model(loose)).sum().backward()
    optimizer.step()
    model.bias.requires_grad_(not frozen)
    parts = {**model.state_dict(), "loose": loose.data, "moment": optimizer.state[loose]["exp_avg_sq"]}
    for name, value in values.items():
        parts[name].view(-1)[0] = value
    return {**TrainingState(model, optimizer, None).state_dict(), "position": position}


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("keep", [1, 3])
@pytest.mark.parametrize("constant", [{}, {"bias": -inf}])
@pytest.mark.parametrize("bad", [{"weight": nan}, {"weight": inf}, {"loose": nan}, {"moment": inf}])
def test_the_last_finite_checkpoint_stays_until_there_is_a_newer_one(tmp_path, caplog, bad, constant, keep, restarts):
    checkpoints = Checkpoints(tmp_path, keep=keep)
    for position in range(1, 8):
        checkpoints = Checkpoints(tmp_path, keep=keep) if restarts else checkpoints
        checkpoints.write(state_at(position, **constant, **(bad if position > 2 else {})), TRAINS)
    assert positions(tmp_path) == [2, *range(8 - keep, 8)]
    assert "position 7 has NaN or infinity in its parameters or its optimizer, so that of position 2 is" in caplog.text
    checkpoints.write(state_at(8, **constant), TRAINS)
    assert positions(tmp_path) == [*range(9 - keep, 9)]


def test_constant_infinities_disturb_neither_rotation_nor_resumption(tmp_path, caplog, monkeypatch):
    checkpoints = Checkpoints(tmp_path, keep=2)
    with monkeypatch.context() as patch:
        patch.setattr(torch, "load", lambda *_, **__: pytest.fail("a checkpoint was read to save one"))
        for position in range(1, 6):
            checkpoints.write(
                state_at(position, bias=-inf, frozen=position < 3, mask=nan if position > 2 else 0), TRAINS
            )
    assert (positions(tmp_path), checkpoints.furthest(TRAINS)["position"], caplog.text) == ([4, 5], 5, "")


def test_a_finite_checkpoint_is_not_replaced_by_a_diverged_one_of_its_position(tmp_path):
    for weight in (nan, 5.0, nan):
        Checkpoints(tmp_path).write(state_at(1, weight=weight), TRAINS)
    assert Checkpoints(tmp_path).furthest(TRAINS)["model"]["weight"][0, 0] == 5


def test_a_damaged_checkpoint_does_not_count_as_the_last_finite_one(tmp_path):
    for position in (1, 2):
        Checkpoints(tmp_path).write(state_at(position), TRAINS)
    path = tmp_path / "position-000000002.pt"
    path.write_bytes(path.read_bytes()[:-100])
    Checkpoints(tmp_path, keep=1).write(state_at(3, weight=nan), TRAINS)
    assert positions(tmp_path) == [1, 3]


def test_a_checkpoint_that_cannot_be_read_just_now_is_not_deleted_for_a_diverged_one(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.EIO, "the disk fails")

    Checkpoints(tmp_path).write(state_at(1), TRAINS)
    monkeypatch.setattr(torch, "load", fail)
    Checkpoints(tmp_path, keep=1).write(state_at(2, weight=nan), TRAINS)
    assert positions(tmp_path) == [1, 2]


@pytest.mark.slow
def test_the_training_continues_before_the_nan_if_it_can(tmp_path, caplog):
    checkpoints = Checkpoints(tmp_path, keep=2)
    for position in range(1, 6):
        checkpoints.write(state_at(position, weight=nan if position > 2 else 0), TRAINS)
    assert [checkpoints.furthest(TRAINS, beyond=own)["position"] for own in (-1, 1)] == [2, 2]
    assert "after position 2, up to 5, have NaN weights and are passed over" in caplog.text
    assert [checkpoints.furthest(TRAINS, beyond=own) for own in (2, 3, 4, 5)] == [None] * 4
    (tmp_path / "position-000000002.pt").unlink()
    assert checkpoints.furthest(TRAINS)["position"] == 5
