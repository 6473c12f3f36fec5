"""`coxless.elastic` in one process: plain `python`, and what it refuses."""

import os
import signal
import subprocess
import sys
from argparse import Namespace
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

import coxless
from coxless._internal.trees import generators
from coxless.savepoints.decorator import devices
from coxless.savepoints.decorator import elastic as decorator
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.savepoints.inferred_state.script.inputs import Inputs
from tests.impl.savepoints.decorator import counter

pytestmark = pytest.mark.usefixtures("loopback")


def test_without_a_launcher_it_trains_in_one_process_and_leaves_nothing_behind(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = dict(os.environ), sys.excepthook
    for _ in range(2):
        assert counter.once() == (counter.TOTAL, list(range(12 * counter.STEPS)), [1] * counter.STEPS)
    assert (dict(os.environ), sys.excepthook) == before
    assert not dist.is_initialized()


def test_the_function_gets_its_arguments_and_the_variables_of_a_launcher():
    @coxless.elastic(max_attempts=2)
    def main(a, *, b):
        """Its own."""
        return a, b, [os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")]

    assert main(print, b=2) == (print, 2, ["0", "0", "1"])
    assert (main.__name__, main.__doc__) == ("main", "Its own.")


def test_without_a_launcher_an_error_is_raised_at_once():
    calls = []
    with pytest.raises(KeyError, match="missing"):
        coxless.elastic(lambda: calls.append(1) or {}["missing"])()
    assert calls == [1]


@pytest.mark.parametrize(
    ("options", "error", "told"),
    [
        ({"wait": 5}, TypeError, "wait is 5: give a datetime.timedelta"),
        ({"wait": timedelta(seconds=-1)}, ValueError, "wait is -1 s"),
        ({"timeout": timedelta(0)}, ValueError, "timeout is 0 s"),
        ({"max_attempts": 0}, ValueError, "max_attempts is 0"),
        ({"every": 1.5}, TypeError, "every is 1.5"),
        ({"checkpoint": True}, TypeError, "checkpoint is True"),
    ],
)
def test_a_bad_option_is_named(options, error, told):
    with pytest.raises(error, match=told):
        coxless.elastic(**options)


@pytest.mark.parametrize("given", [60, lambda: (yield)])
def test_what_would_not_train_when_it_is_called_is_refused(given):
    with pytest.raises(TypeError, match="put it on a function that trains"):
        coxless.elastic(given)


def test_one_elastic_function_cannot_call_another():
    with pytest.raises(RuntimeError, match="decorate only the outer function"):
        coxless.elastic(coxless.elastic(print))()


def test_a_process_group_from_outside_is_refused():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(RuntimeError, match="into the function"):
            coxless.elastic(print)()
    finally:
        dist.destroy_process_group()


@pytest.mark.long
@pytest.mark.processes
def test_coxless_imports_no_framework():
    names = "{'transformers', 'accelerate', 'lightning', 'peft', 'torchmetrics'}"
    script = f"import sys, coxless; coxless.elastic, coxless.track; print(sorted({names} & sys.modules.keys()))"
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "[]\n"


ACCUMULATION, OPTIONS = 40, Namespace(workers=8)


@pytest.mark.slow
def test_each_entry_finds_the_options_and_generators_that_the_first_one_found(monkeypatch):
    monkeypatch.setitem(globals(), "ACCUMULATION", 40)
    monkeypatch.setitem(globals(), "OPTIONS", Namespace(workers=8))
    seen, seed, model = [], 7, torch.nn.Linear(1, 1)

    @coxless.elastic
    def main(args, config):
        global ACCUMULATION
        nonlocal seed
        args.batch_size //= 2
        config["lr"] *= 2
        OPTIONS.workers //= 2
        ACCUMULATION //= 2
        seed += 1
        assert model.bias.requires_grad
        model.bias.requires_grad_(False)
        seen.append((args.batch_size, config["lr"], OPTIONS.workers, ACCUMULATION, seed, torch.rand(()).item()))
        if len(seen) < 3:
            raise Reenter

    monkeypatch.setattr(decorator, "_calls", [])
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    main(Namespace(batch_size=64), config={"lr": 0.5})
    assert seen == [(32, 1.0, 4, 20, 8, seen[0][-1])] * 3


@pytest.mark.slow
def test_a_fault_within_track_leaves_no_signal_handler_installed(monkeypatch):
    handlers = []

    def fault(*_):
        handlers.append(signal.getsignal(signal.SIGTERM))
        raise OSError("a fault")

    monkeypatch.setattr("coxless.savepoints.rank.engine.Loaders", fault)
    monkeypatch.setattr(decorator, "_calls", [])
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "1")
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(OSError, match="a fault"):
        coxless.elastic(max_attempts=1)(lambda: coxless.track(torch.nn.Linear(1, 1)))()
    assert handlers != [before]
    assert signal.getsignal(signal.SIGTERM) == before


class LazyGpu:
    """The module of a device, which torch initializes at its first use. The script has seeded it before."""

    def __init__(self):
        self.generator, self.is_used = torch.Generator().manual_seed(5), False
        self.default_generators = torch.Generator(), self.generator

    def is_initialized(self):
        return self.is_used

    def draw(self):
        self.is_used = True
        return torch.rand(3, generator=self.generator).tolist()


def test_a_gpu_that_the_set_up_uses_first_draws_the_same_numbers_in_each_entry(monkeypatch):
    monkeypatch.setattr(generators, "_accelerator", lambda device: torch.device("cuda"))
    monkeypatch.setattr(torch, "get_device_module", lambda device: gpu)
    gpu, drawn = LazyGpu(), []
    inputs = Inputs(print, ())
    for _ in range(3):
        inputs.restore()
        drawn.append(gpu.draw())
    assert drawn == [LazyGpu().draw()] * 3


@pytest.mark.parametrize(("is_used", "current", "probed"), [(False, 0, []), (True, 0, [3]), (True, 2, [2])])
def test_after_a_failure_the_ranks_own_gpu_is_probed_if_the_script_has_used_any(monkeypatch, is_used, current, probed):
    def ones(size, device):
        seen.append(device.index)
        raise RuntimeError("CUDA error: device-side assert triggered\nSearch for it")

    seen, gpu = (
        [],
        SimpleNamespace(is_initialized=lambda: is_used, current_device=lambda: current, device_count=lambda: 8),
    )
    monkeypatch.setenv("LOCAL_RANK", "3")
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch, "get_device_module", lambda device: gpu)
    monkeypatch.setattr(torch, "ones", ones)
    fault = devices.fault_of_device(ValueError())
    assert (seen, fault) == (probed, "CUDA error: device-side assert triggered" if is_used else None)
