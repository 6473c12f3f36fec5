"""A loop body writes large tensors through `.data`, which torch's version counters do not see."""

import pytest
import torch
from torch import nn
from torch.testing._internal.two_tensor import TwoTensor

from coxless.training.state import object_snapshots
from coxless.training.state.buffers import Snapshot
from coxless.training.state.contents import Contents
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.training_state import TrainingState


def frozen(*shape):
    return nn.Parameter(torch.zeros(shape), requires_grad=False)


@pytest.mark.parametrize("body_bytes", [1 << 30, 1 << 20], ids=["a small body", "a large body"])
def test_a_moving_average_is_rolled_back_and_a_large_frozen_body_is_not_copied_for_it(monkeypatch, body_bytes):
    monkeypatch.setattr(object_snapshots, "FROZEN_BODY", body_bytes)
    model, average = nn.Linear(2, 1), nn.Module()
    model.body, model.teacher = frozen(1 << 19), frozen(64, 8)
    average.weight = nn.Parameter(frozen(1 << 10, 1 << 9).t(), requires_grad=False)
    state = TrainingState(model, torch.optim.SGD([model.weight], lr=0.1), None)
    state.registered["average"] = average
    snapshot = StepSnapshot(state)
    for fails in (False, False, True, False):
        snapshot.snapshot()
        model.teacher.data.add_(1)
        average.weight.data.add_(1)
        snapshot.note_writes()
        if fails:
            snapshot.roll_back()
    assert (model.teacher.unique().tolist(), average.weight.unique().tolist()) == ([3], [3])
    snapshot.put_into(sent := state.state_dict())
    assert sent["model"]["teacher"].unique().tolist() == [2]
    assert (sent["model"]["body"].data_ptr() == model.body.data_ptr()) == (body_bytes < model.body.nbytes)


def test_a_first_write_that_cannot_be_rolled_back_is_named_unless_it_was_undone():
    model = nn.Linear(2, 1)
    model.teacher = frozen(1 << 19).share_memory_()  # so it has no copy-on-write clone, as on a GPU
    snapshot = StepSnapshot(TrainingState(model, torch.optim.SGD([model.weight], lr=0.1), None))
    snapshot.snapshot()
    model.teacher.add_(1).sub_(1)
    assert not snapshot.lost()
    model.teacher.data.add_(1)
    assert snapshot.lost() == ["frozen parameters"]


def test_a_frozen_wrapper_subclass_is_rolled_back_although_it_has_no_address():
    model = nn.Linear(2, 1)
    model.teacher = nn.Parameter(TwoTensor(torch.zeros(2), torch.zeros(2)), requires_grad=False)
    snapshot = StepSnapshot(TrainingState(model, torch.optim.SGD([model.weight], lr=0.1), None))
    snapshot.snapshot()
    model.teacher.data.add_(1)
    snapshot.roll_back()
    assert model.teacher.a.tolist() == model.teacher.b.tolist() == [0, 0]


def with_a_large_teacher():
    model = nn.Linear(2, 1)
    model.teacher = frozen(1 << 22).share_memory_()
    return model.teacher, StepSnapshot(TrainingState(model, torch.optim.SGD([model.weight], lr=0.1), None))


@pytest.mark.slow
@pytest.mark.parametrize("through", [lambda tensor: tensor.data, lambda tensor: tensor.numpy()], ids=["data", "numpy"])
def test_a_late_write_to_one_element_is_never_lost_silently(through):
    teacher, snapshot = with_a_large_teacher()
    view = through(teacher)
    for _ in range(9):
        snapshot.snapshot()
        snapshot.note_writes()
    assert not snapshot.lost()
    for lost in (["frozen parameters"], []):
        snapshot.snapshot()
        view[7] += 1
        assert snapshot.lost() == lost
        snapshot.roll_back()
    assert teacher.sum().item() == 1


@pytest.mark.parametrize(("writes", "is_copied"), [((1,), False), ((1, 3), False), ((1, 2), True)])
def test_writes_between_steps_are_no_loss_and_cause_copies_only_if_they_follow_each_step(writes, is_copied):
    teacher, snapshot = with_a_large_teacher()
    for step in range(5):
        if step in writes:
            teacher.add_(1)
        snapshot.snapshot()
    snapshot.put_into(sent := {"model": {"teacher": None}, "buffers": {}, "optimizer": {}})
    assert not snapshot.lost()
    snapshot.roll_back()
    assert teacher[0].item() == len(writes)
    assert (sent["model"]["teacher"].data_ptr() != teacher.data_ptr()) == is_copied


def test_a_large_buffer_has_changed_after_a_write_to_one_element():
    model = nn.Module()
    model.register_buffer("queue", torch.zeros(1 << 19))
    before = Snapshot(Contents(model))
    model.queue.data[7] = 1
    assert before.changed() == {"queue"}
