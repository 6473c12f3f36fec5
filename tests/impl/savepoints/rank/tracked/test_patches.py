"""Code that runs without coxless also runs beside its patches."""

import copy
import ctypes
import multiprocessing
import os
import pickle
import signal
import threading

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from coxless.savepoints.adapters.accelerate import CheckpointNumbers
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, outcome, parts, untracked, update

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warned")]


def in_a_step(function):
    """The result of a call within a tracked loop."""

    def script(track, fault):
        for _ in track().range(1):
            result = function()
        return result

    return disturbed(script)


def test_the_handler_of_sigterm_can_be_copied_and_pickled_with_the_object_that_holds_it():
    def copies():
        held = [signal.getsignal(signal.SIGTERM)]
        return callable(held[0]), copy.deepcopy(held), pickle.loads(pickle.dumps(held))

    assert in_a_step(copies) == (True, [signal.SIG_DFL], [signal.SIG_DFL])


def _stuck(writer):
    libc, mutex = ctypes.CDLL(None), ctypes.create_string_buffer(64)
    libc.pthread_mutex_lock(mutex)
    os.write(writer, b"!")
    libc.pthread_mutex_lock(mutex)


@pytest.mark.processes
def test_terminate_ends_a_fork_that_is_stuck_in_native_code():
    def terminate():
        reader, writer = os.pipe()
        (child := multiprocessing.get_context("fork").Process(target=_stuck, args=[writer])).start()
        os.read(reader, 1)
        with open(f"/proc/{child.pid}/status") as status:
            caught = next(int(line.split()[1], 16) for line in status if line.startswith("SigCgt"))
        child.kill() if caught >> (signal.SIGTERM - 1) & 1 else child.terminate()
        child.join()
        os.close(reader), os.close(writer)
        return child.exitcode, signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])

    assert in_a_step(terminate) == (-signal.SIGTERM, False)


@pytest.mark.long
@pytest.mark.processes
def test_terminate_ends_a_stuck_worker_of_a_loader_and_sigterm_does_not():
    def end_worker():
        reader, writer = os.pipe()
        loader = DataLoader([writer], None, num_workers=1, collate_fn=_stuck, multiprocessing_context="fork")
        [worker] = (iterator := iter(loader))._workers
        try:
            os.read(reader, 1)
            os.kill(worker.pid, signal.SIGTERM)
            worker.join(0.3)
            has_survived = worker.is_alive()
            worker.terminate()
            worker.join(10)
            return has_survived, worker.exitcode
        finally:
            worker.kill()
            iterator._shutdown_workers()
            os.close(reader), os.close(writer)

    assert in_a_step(end_worker) == (True, 0)


@pytest.mark.long
@pytest.mark.processes
def test_the_iterator_of_a_tracked_loader_has_torchs_private_attributes_also_after_a_resume():
    def script(track, fault):
        model, optimizer, loader = parts(4, num_workers=1, multiprocessing_context="fork")
        state, batches = track(model, optimizer, loader), iter(loader)
        for step in state.range(5):
            update(model, optimizer, next(batches))
            if step == 3:
                fault(step)
        given, rest = batches._num_yielded, list(batches)
        batches._shutdown_workers()
        if track is not untracked:
            with pytest.raises(AttributeError, match=r"_reset\(\) would move a tracked loader"):
                batches._reset(loader)
        return given, len(rest), [each.exitcode for each in batches._workers]

    assert disturbed(script, max_attempts=2) == script(untracked, calm) == (5, 1, [0])


def test_a_script_that_joins_all_threads_does_not_find_the_sampler():
    def targets():
        return [getattr(getattr(each, "_target", None), "__qualname__", "") for each in threading.enumerate()]

    assert "Sampler._run" not in in_a_step(targets)


def test_the_scripts_handler_runs_although_what_it_reaches_cannot_be_searched(monkeypatch):
    def raise_a_signal():
        with monkeypatch.context() as patch:
            patch.setattr(Baseline, "add_computed_globals", lambda _: 1 / 0)
            signal.raise_signal(signal.SIGUSR1)

    received = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: received.append(number))
    try:
        in_a_step(raise_a_signal)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert received == [signal.SIGUSR1]


@pytest.mark.long
def test_an_accelerator_that_numbers_its_checkpoints_can_be_pickled_and_saves(tmp_path):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState
    from accelerate.utils import ProjectConfiguration

    accelerator = Accelerator(project_config=ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True))
    try:
        CheckpointNumbers(accelerator)
        (tmp_path / "checkpoints" / "checkpoint_0").mkdir(parents=True)  # of a lost step
        assert pickle.loads(pickle.dumps(accelerator)).save_state().name == "checkpoint_0"
    finally:
        AcceleratorState._reset_state(reset_partial_state=True)


class Stack(nn.ModuleList):
    def forward(self, x):
        for number, layer in enumerate(self):
            x = layer(x) + number
        return x


@pytest.mark.long
def test_a_model_that_is_compiled_whole_before_the_resumed_loop_runs_and_is_named(warned):
    def script(track, fault):
        torch.compiler.reset()
        _, _, loader = parts()
        model = Stack([nn.Linear(4, 4), nn.Linear(4, 1)])
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        compiled = torch.compile(model, fullgraph=True, backend="eager")
        state = track(model, optimizer, loader)
        for epoch in state.range(2):
            compiled(torch.ones(8, 4))
            for number, batch in enumerate(loader):
                update(compiled, optimizer, batch)
                if (epoch, number) == (1, 1):
                    fault(epoch)
        return outcome(model)

    assert disturbed(script, max_attempts=2) == script(untracked, calm)
    assert any("uses, copies or saves its model" in each for each in warned())
