"""How a group treats a backend that is not Gloo. The backends here are scripted, and the group has one real member."""

import os
import subprocess
import sys
import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch

from coxless.training import Background, CollectiveError, open_group
from coxless.training.group import sentinel

LIMIT = 30


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    """As torchrun leaves it. What a meeting sets does not reach other tests."""
    kept = {name: value for name, value in os.environ.items() if "NCCL" not in name}
    monkeypatch.setattr(os, "environ", kept | {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"})
    monkeypatch.setattr(sentinel, "LOOK_AFTER", 0.0)
    monkeypatch.setattr(sentinel, "LOOK_EVERY", 0.01)


class Scripted:
    """Its peer sends what this rank sends. `then` has the fates of the next collectives: "hang", "stale", "block"."""

    def __init__(self, *then):
        self.then, self.aborted, self.threads = list(then), threading.Event(), []

    def __call__(self, store, index, size, timeout):
        self.size, self.store_timeout, self.environment = size, store.underlying_store.timeout, dict(os.environ)
        return self

    def allreduce(self, tensors):
        assert tensors[0].is_contiguous()
        self.threads.append(threading.current_thread())
        fate = self.then.pop(0) if self.then else ""
        if fate == "block":
            assert self.aborted.wait(LIMIT)
        elif not fate:
            tensors[0].mul_(self.size)
        return SimpleNamespace(is_completed=self.aborted.is_set if fate == "hang" else lambda: True, wait=bool)

    def abort(self):
        self.aborted.set()


def opened(store, backend, size=2, **options):
    return open_group(
        store, "e", 0, size, backend=backend, **{"watch": type(None), "background": Background()} | options
    )


def test_the_backend_connects_in_the_meeting_without_a_watchdog_and_is_aborted_when_it_is_closed(store):
    group = opened(store, backend := Scripted(), timeout=timedelta(seconds=77))
    assert len(backend.threads) == 1
    assert backend.threads[0] is not threading.current_thread()
    assert backend.store_timeout == timedelta(seconds=77)
    assert backend.environment["TORCH_NCCL_BLOCKING_WAIT"] == "1"
    assert backend.environment["TORCH_NCCL_USE_COMM_NONBLOCKING"] == "1"
    assert backend.environment["NCCL_NVLS_ENABLE"] == "0"
    assert not backend.aborted.is_set()
    group.close()
    assert backend.aborted.wait(LIMIT)


SLOW_ABORT = """
import datetime, sys, time, types
import torch.distributed as dist
from coxless.training.group import sentinel

class Finalized:
    def __del__(self, sleep=time.sleep):
        sleep(1.0)  # the abort returns meanwhile, unless the exit has waited for it

def abort():
    try:
        dist.HashStore().wait(["never"], datetime.timedelta(seconds=0.5))  # inside torch, without the GIL
    except RuntimeError:
        print("aborted", flush=True)

sentinel.ABORT_PATIENCE = 0.05
sys.modules["last"] = Finalized()
sentinel.Sentinel(types.SimpleNamespace(abort=abort), 60, None, None).close()
"""


@pytest.mark.processes
@pytest.mark.long
def test_a_script_that_ends_during_a_slow_abort_ends_well():
    done = subprocess.run([sys.executable, "-c", SLOW_ABORT], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (0, "aborted\n"), done.stderr


@pytest.mark.parametrize("fate", ["block", "hang"])
def test_a_meeting_that_is_left_is_aborted(store, fate):
    backend = Scripted(fate)
    with pytest.raises(CollectiveError, match="while the group was made: rank 1 is gone"):
        opened(store, backend, watch=lambda: "rank 1 is gone" if backend.threads else None)
    assert backend.aborted.wait(LIMIT)


def test_a_wait_ends_after_the_timeout_and_the_crew_is_asked_meanwhile(store, monkeypatch):
    monkeypatch.setattr(sentinel, "LOOK_AFTER", LIMIT)
    asked = []
    group = opened(store, backend := Scripted("", "hang"))
    group._timeout, group._watch = 0.1, lambda: asked.append(1)
    with pytest.raises(CollectiveError, match=r"not completed within 0\.1 s"):
        group.all_reduce(torch.ones(3))
    assert asked
    assert backend.aborted.wait(LIMIT)


@pytest.mark.parametrize("fate", ["block", "hang"])
def test_work_that_another_thread_has_aborted_is_no_success(store, fate):
    backend = Scripted("", fate)
    group = opened(store, backend, lookout=lambda: "rank 1 is gone" if len(backend.threads) > 1 else None)
    group.start_all_reduce(torch.ones(3))
    assert backend.aborted.wait(LIMIT)
    with pytest.raises(CollectiveError, match="rank 1 is gone"):
        group.finish_unconfirmed()


def test_work_that_nobody_waits_for_is_aborted_after_the_timeout(store):
    group = opened(store, backend := Scripted("", "hang"))
    group._sentinel._timeout = 0.05
    group.start_all_reduce(torch.ones(3))
    assert backend.aborted.wait(LIMIT)


def test_stale_numbers_are_not_returned(store):
    group = opened(store, Scripted("", "stale", "stale"))
    with pytest.raises(CollectiveError, match="stale numbers"):
        group.all_reduce(torch.ones(3))
    assert group.closed


@pytest.mark.parametrize(("voted", "collectives"), [(False, 4), (True, 3)])
def test_no_collective_follows_unconfirmed_numbers_unless_all_have_voted_yes(store, voted, collectives):
    group = opened(store, backend := Scripted())
    group.start_all_reduce(torch.ones(3))
    group.finish_unconfirmed()
    if voted:
        group.voted()
    group.start_all_reduce(torch.ones(3))
    assert len(backend.threads) == collectives


def test_a_transposed_tensor_travels_as_a_copy(store):
    tensor = torch.arange(6.0).view(2, 3).t()
    opened(store, Scripted()).all_reduce(tensor)
    assert tensor.tolist() == [[0, 6], [2, 8], [4, 10]]


def test_the_error_of_nccl_is_told_with_its_cause(store):
    def fail(tensors):
        raise RuntimeError("NCCL error in: x.cpp:1, remote error\nncclRemoteError: ...\nLast error:\nno route to host")

    group = opened(store, backend := Scripted())
    backend.allreduce = fail
    with pytest.raises(CollectiveError, match=r"remote error: no route to host$"):
        group.all_reduce(torch.ones(3))


def test_the_thread_of_the_meeting_has_the_device_of_the_model(store, monkeypatch):
    chosen = {}
    monkeypatch.setattr(torch.cuda, "set_device", lambda index: chosen.update({threading.current_thread(): index}))

    def make(*_):
        raise TypeError(f"device {chosen.get(threading.current_thread())}")

    with pytest.raises(TypeError, match="device 3"):
        opened(store, make, device=torch.device("cuda", 3))


def test_a_backend_that_refuses_the_device_of_the_model_is_told_so(store):
    def refuse(tensors):
        raise ValueError("Tensors must be CUDA and dense")

    (backend := Scripted()).allreduce = refuse
    with pytest.raises(ValueError, match=r"refuses a tensor on cpu \(Tensors must be CUDA and dense\): move the model"):
        opened(store, backend, device=torch.device("cpu"))


def test_a_group_of_one_tries_its_backend_and_does_not_depend_on_it(store, caplog, monkeypatch):
    opened(store, backend := Scripted(), size=1).all_reduce(torch.ones(3))
    assert (len(backend.threads), backend.aborted.wait(LIMIT)) == (1, True)
    monkeypatch.delattr(torch.distributed, "ProcessGroupNCCL", raising=False)
    opened(store, "nccl", size=1).all_reduce(torch.ones(3))
    assert "was built without it" in caplog.text
    for name in ("nccl", "nccl-legacy"):
        with pytest.raises(ValueError, match="was built without it"):
            opened(store, name)
