"""The copy from which a checkpoint is written."""

import threading

import torch
from torch.testing._internal.two_tensor import TwoTensor

from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.host_copy import Memory
from coxless.training.restart.saver import THREAD, Saver


def test_a_copy_takes_the_memory_that_fits_and_keeps_tied_tensors_one():
    tied, spare = torch.arange(6.0).view(2, 3).t(), [torch.zeros(3, 2), torch.zeros(4), torch.zeros(5)]
    fits, state = spare[0], {"a": tied, "b": tied, "c": torch.arange(4), "d": tied + 1}
    memory = Memory(spare)
    copy, overlap = memory.copy(state)
    torch.testing.assert_close(copy, state)
    assert copy["a"] is copy["b"] is fits
    assert (len(memory.tensors), spare, overlap) == (3, [], None)


def test_a_checkpoint_takes_the_memory_of_the_last_one_only_once_that_is_written(tmp_path, monkeypatch):
    write, may_write, written = Checkpoints.write, threading.Event(), {}

    def held_up(self, state, trains):
        assert may_write.wait(30)
        written[state["position"]] = state["model"]["weight"]
        write(self, state, trains)

    def save(position):
        saver.copy(position, lambda: {"position": position, "model": {"weight": torch.full((4,), position)}}, {})
        saver.write()

    monkeypatch.setattr(Checkpoints, "write", held_up)
    saver, others = Saver(Checkpoints(tmp_path), every=2, patience=30), set(threading.enumerate())
    save(1)
    save(2)
    may_write.set()
    for thread in set(threading.enumerate()) - others:
        if thread.name == THREAD:
            thread.join()
    save(3)
    assert saver.finish()
    assert written[1] is not written[2] is written[3]
    saved = [torch.load(path)["model"]["weight"].tolist() for path in sorted(tmp_path.glob("position-*.pt"))]
    assert saved == [[1] * 4, [2] * 4, [3] * 4]


def test_a_conjugate_view_is_not_taken_for_tied_to_its_tensor():
    phases = torch.tensor([1 + 2j, 3 - 1j])
    copies, _ = Memory().copy([phases, phases.conj()])
    assert [each.tolist() for each in copies] == [[1 + 2j, 3 - 1j], [1 - 2j, 3 + 1j]]


def test_wrapper_subclasses_of_one_shape_are_not_taken_for_tied_although_they_have_no_address():
    copies, _ = Memory().copy([TwoTensor(each, each.clone()) for each in (torch.ones(2), torch.zeros(2))])
    assert [(each.a.tolist(), each.b.tolist()) for each in copies] == [([1, 1], [1, 1]), ([0, 0], [0, 0])]
