"""The branches that only a job on GPUs takes, with imitations of what they need."""

import signal
import threading

import pytest
import torch
from torch.utils.data import DataLoader

from coxless.savepoints.faults import raised_in
from tests.impl.savepoints.jobs import unmodified
from tests.impl.tracking.loading import scripts
from tests.impl.tracking.loading.test_resuming import check
from tests.tiers.older_torch.marks import needs_imitated_gpu


def test_a_rank_that_nccls_watchdog_has_aborted_after_a_timeout_has_only_waited():
    lines = ["[rank1]:[E ProcessGroupNCCL.cpp:632] [Rank 1] Watchdog caught collective operation timeout: WorkNCCL()"]
    raised = raised_in(lines, -signal.SIGABRT)
    assert (raised.place, raised.in_collective) == ("NCCL's watchdog", True)
    assert raised_in(lines, -signal.SIGKILL) is None


class Prefetcher:
    """Augments one batch ahead with the generator of the current GPU, as timm's does."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        ahead = []
        for batch in self.loader:
            ahead.append(batch + torch.rand((), generator=torch.cuda.default_generators[1]))
            if len(ahead) == 2:
                yield ahead.pop(0).tolist()
        yield ahead[0].tolist()


def test_a_prefetcher_draws_the_same_on_its_gpu_after_a_resume(monkeypatch):
    monkeypatch.setattr(torch.cuda, "default_generators", (None, generator := torch.Generator()))
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 1)

    def make():
        generator.manual_seed(0)
        return Prefetcher(DataLoader(scripts.Plain(), 2))

    usual, state, at_the_savepoint = list(make()), scripts.after(3, make()), generator.get_state()
    cursor = scripts.cursor_of(make())
    generator.set_state(at_the_savepoint)
    assert list(cursor.begin(state)) == usual[3:]


@needs_imitated_gpu
@pytest.mark.processes
@pytest.mark.long_after_first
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


@pytest.mark.long
@needs_imitated_gpu
@pytest.mark.processes
def test_ranks_on_a_device_agree_on_an_order_and_their_fingerprints_see_its_numbers():
    assert unmodified("device_branches.py", 2) == dict.fromkeys(range(2), "result exact close differs differs")
