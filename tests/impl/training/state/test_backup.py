"""The backup of the trained parameters, which is taken anew in each step from groups that last."""

import weakref

import pytest
import torch
from torch import nn

from coxless.training.state.backup import ParameterBackup
from coxless_traces.testkit.gpu import blocking_copies, gpu


def parameters(device="cpu"):
    torch.manual_seed(0)
    tensors = [
        torch.randn(5, 3),
        torch.randn(5, 3),
        torch.randn(()),
        torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
        torch.randn(7, 9).t(),
        torch.randn(6, 4)[:, :2],
        torch.randn(0, 3),
        torch.randn(2042).bfloat16(),
        torch.randn(3).half(),
        torch.randn(3, dtype=torch.complex128),
        torch.randn(100, 100),
    ]
    return [nn.Parameter(each.to(device)) for each in tensors]


@pytest.mark.parametrize("changed", range(len(parameters())))
def test_each_step_is_rolled_back_to_its_own_beginning(changed):
    held, backup = parameters(), ParameterBackup()
    for change in (lambda each: each.data.add_(1), lambda each: setattr(each, "data", each.data * 2)) * 2:
        expected, strides = [each.detach().clone() for each in held], held[3].stride()
        backup.take(held, most_on_device=0)
        assert not backup.has_changes()
        change(held[changed])
        assert backup.has_changes() == bool(held[changed].numel())
        backup.restore()
        assert all(map(torch.equal, held, expected, strict=True)) and held[3].stride() == strides
        backup.release()
        change(held[changed])  # as an optimizer does


def test_the_memory_that_a_model_has_left_is_not_kept_after_a_loop():
    held, backup = parameters(), ParameterBackup()
    memory = weakref.ref(held[0].untyped_storage())
    backup.take(held, most_on_device=0)
    backup.release()
    backup.forget_layout()
    held[0].data = held[0].data.double()
    assert memory() is None


def swap(one, other):
    kept = one.data.clone()
    one.data.copy_(other.data)
    other.data.copy_(kept)


def seen_by_checksums():
    changes = [
        lambda held: None,
        lambda held: swap(held[0], held[1]),
        lambda held: held[3].data[1, 2, 3, 4].neg_(),
        lambda held: held[7].data.neg_(),
        lambda held: held[8].data[2].zero_(),
        lambda held: setattr(held[10], "data", held[10].data[:50]),
    ]
    found = []
    for change in changes:
        held, backup = parameters(gpu()), ParameterBackup()
        with blocking_copies() as waits:
            backup.take(held, most_on_device=0)
        change(held)
        found.append((len(waits), backup.is_complete()))
    return found


@pytest.mark.processes
def test_checksums_on_a_device_need_no_wait_and_show_each_change_of_the_values(crew):
    assert crew(1, seen_by_checksums).results == ([(0, True)] + [(0, False)] * 5,)
