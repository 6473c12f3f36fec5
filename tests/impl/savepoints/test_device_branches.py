"""The branches that only a job on GPUs takes, with imitations of what they need."""

import signal
import threading
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from coxless._internal.pytorch.error_texts import is_timeout
from coxless.savepoints._internal.pytorch.collectives import collective_device
from coxless.savepoints.faults import Fault, of_the_watchdog, raised_in, with_remedy
from tests.impl.savepoints.rank.loading import scripts
from tests.impl.savepoints.rank.loading.test_resuming import check

NCCL2 = "[rank0]:[E102 08:53:27.701220038 WorkNCCL.cpp:379] [TC][rank=0][name=0] "
ABORTS = NCCL2 + "Aborting process on rank 0 due to "


@pytest.mark.parametrize(
    "line",
    [
        "[rank1]:[E ProcessGroupNCCL.cpp:632] [Rank 1] Watchdog caught collective operation timeout: WorkNCCL()",
        NCCL2 + "Operation timed out after 12312 ms",
        ABORTS + "timeout - timeout watchdog detected operation timeout",
    ],
)
def test_a_rank_that_nccls_watchdog_has_aborted_after_a_timeout_has_only_waited(line):
    lines = [line]
    raised = raised_in(lines, -signal.SIGABRT)
    assert (raised.place, raised.in_collective) == ("NCCL's watchdog", True)
    assert raised_in(lines, -signal.SIGKILL) is None


@pytest.mark.parametrize(
    ("words", "of_a_peer"),
    [
        ("error - timeout watchdog detected operation error", True),
        ("error - nccl hit async error: remote process exited or there was a network error", True),
        ("error - nccl hit async error: unhandled cuda error", False),
    ],
)
def test_another_error_of_nccl2_is_no_timeout_and_only_one_of_cuda_is_the_ranks_own(words, of_a_peer):
    raised = of_the_watchdog(ABORTS + words)
    assert (raised.in_collective, is_timeout(raised.message)) == (of_a_peer, False)


@pytest.mark.parametrize("event", ["start", "end"])
def test_a_broken_gpu_that_only_the_watchdog_of_nccl2_has_seen_is_the_ranks_own_fault(event):
    error = "CUDA error: uncorrectable ECC error encountered"
    lines = [f"{NCCL2}CUDA error during {event} event query: {error}"]
    raised = raised_in([*lines, ABORTS + "error - timeout watchdog detected operation error"], -signal.SIGABRT)
    assert (raised.message, raised.in_collective) == (error, False)


def test_the_timeout_of_a_download_is_not_that_of_a_watchdog():
    assert of_the_watchdog("curl: (28) Operation timed out after 30001 milliseconds") is None


@pytest.mark.parametrize(
    ("kinds", "bound", "device"), [("cuda", None, "cuda"), ("cuda", "cuda:3", "cuda:3"), ("cuda cpu", "cuda:3", "cpu")]
)
def test_a_collective_of_ours_takes_a_device_that_the_default_group_serves(monkeypatch, kinds, bound, device):
    group = SimpleNamespace(_device_types=list(map(torch.device, kinds.split())), bound_device_id=bound)
    monkeypatch.setattr(torch.distributed, "group", SimpleNamespace(WORLD=group))
    assert str(collective_device()) == device


@pytest.mark.parametrize(
    ("error", "is_of_a_gpu"),
    [
        ("CUDA error: invalid device ordinal", True),
        ("No CUDA GPUs are available", True),
        ("CUDA driver initialization failed, you might not have a CUDA gpu.", True),
        ("ProcessGroupNCCL is only supported with GPUs, no GPUs found!", True),
        ("CUDA out of memory. Tried to allocate 2.00 GiB", True),
        ("File exists: 'runs/cuda-8-gpus'", False),
    ],
)
def test_a_set_up_that_has_lost_its_gpu_is_not_told_to_change_the_script(error, is_of_a_gpu):
    reason = with_remedy(Fault(1, f"has raised {error}", ("RuntimeError",)), in_set_up=True, is_repeated=False).reason
    assert ("nvidia-smi" in reason, "job_info()" in reason) == (is_of_a_gpu, not is_of_a_gpu)


class Prefetcher:
    """Augments one batch ahead with the generator of a GPU, as timm's does."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        ahead = []
        for batch in self.loader:
            ahead.append(batch + torch.rand((), generator=torch.cuda.default_generators[1]))
            if len(ahead) == 2:
                yield ahead.pop(0).tolist()
        yield ahead[0].tolist()


@pytest.mark.parametrize("current", [0, 1])
def test_a_prefetcher_draws_the_same_on_its_gpu_after_a_resume(monkeypatch, current):
    monkeypatch.setattr(torch.cuda, "default_generators", (torch.Generator(), generator := torch.Generator()))
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: current)

    def make():
        generator.manual_seed(0)
        return Prefetcher(DataLoader(scripts.Plain(), 2))

    usual, state, at_the_savepoint = list(make()), scripts.after(3, make()), generator.get_state()
    cursor = scripts.cursor_of(make())
    generator.set_state(at_the_savepoint)
    assert list(cursor.begin(state)) == usual[3:]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("persistent", [True, False])
def test_batches_that_the_pin_memory_thread_has_read_ahead_come_again_and_are_pinned(persistent, monkeypatch):
    threads = set()

    def pin(tensor):
        threads.add(threading.current_thread())
        return tensor + 1000  # so a batch that is not pinned differs

    monkeypatch.setattr(torch.Tensor, "pin_memory", pin)
    for name, result in {"is_available": True, "current_device_index": 0, "set_device_index": None}.items():
        monkeypatch.setattr(torch.accelerator, name, lambda *_, result=result: result)
    options = {"shuffle": True, "num_workers": 2, "persistent_workers": persistent, "pin_memory": True}
    check(lambda: DataLoader(scripts.Augmented(), 2, **options), every=9)
    assert threads
    assert threading.current_thread() not in threads
