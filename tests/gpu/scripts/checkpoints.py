"""One rank writes checkpoints, and notes a digest of its state after each update.

The body of step 6 writes to the weights while they are copied, and that of step 12 meets a device-side assert.
"""

import hashlib
import threading
from pathlib import Path

import torch
from harness import note, noted, on_stand_in, report
from torch import nn
from workload import set_up

import coxless
from coxless._internal import page_lock
from coxless.training import DataParallel
from coxless.training.restart import staging
from coxless.training.restart.saver import THREAD

STEPS, EVERY, WIDTH = 14, 6, 600 if on_stand_in() else 2048
page_lock.PIECE = 1 << 20  # so that copies span pieces


def digest(weights, moments):
    tensors = [*weights.values(), *(each["momentum_buffer"] for each in moments.values())]
    return hashlib.sha256(b"".join(each.cpu().contiguous().numpy().tobytes() for each in tensors)).hexdigest()


def observe(event, _, details):
    if event == "applied":
        note("state", position=details["position"], digest=digest(model.state_dict(), optimizer.state_dict()["state"]))


def join(name):
    for thread in threading.enumerate():
        if thread.name == name:
            thread.join()


def late_stream(device, make=torch.cuda.Stream):
    """Its copies begin after the loop body's writes, as on the stand-in."""
    with torch.cuda.stream(stream := make(device)):
        torch.cuda._sleep(1 << 29)
    return stream


class Late:
    """`torch.cuda`, for the copies alone."""

    Stream = staticmethod(late_stream)

    def __getattr__(self, name):
        return getattr(torch.cuda, name)


def lock_during_a_capture(lock, stops, acquire=page_lock.PageLock.acquire):
    capturing.wait(60)
    return acquire(lock, stops)


def capture():
    """The other thread's calls would invalidate this graph, if they were made in CUDA's default mode."""
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        counter.add_(1)
        capturing.set()
        join("coxless-page-lock")
    graph.replay()
    note("replayed", counter=counter.item())


set_up()
capturing, counter, is_first_life = threading.Event(), torch.zeros((), device="cuda"), not noted("asserts")
if is_first_life and not on_stand_in():
    staging.module_of = lambda device: Late()
    page_lock.PageLock.acquire = lock_during_a_capture
model = nn.Sequential(nn.Embedding(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH)).cuda()
model[1].weight.data = model[1].weight.data.t()  # not contiguous
model[0].weight.detach().clone().neg_()  # loading this kernel in step 6 would wait for the copies
optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, optimizer, checkpoint="saved", every=EVERY, keep=STEPS, observer=observe)
    trainer.local("counter")
    for step in trainer.steps(STEPS):
        rows, weight = torch.arange(8, device="cuda") + step.position, model[0].weight.data
        if step.position == 1 and not on_stand_in():
            capture()
        if step.position == 6:
            kept = weight.clone()
            weight.neg_()
            torch.cuda.current_stream().synchronize()  # first, or on the stand-in the copies race with this write
            torch.cuda.synchronize()
            weight.copy_(kept)
        if step.position == 12 and is_first_life:
            note("asserts")
            rows += WIDTH
        model(rows).tanh().mean().backward()
        step.average()
        join(THREAD)
files = {int(each.stem.removeprefix("position-")): torch.load(each) for each in Path("saved").glob("position-*.pt")}
report(saved={at: digest(each["model"], each["optimizer"]["state"]) for at, each in files.items()})
