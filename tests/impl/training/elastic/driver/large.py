"""An elastic function on the bare `Entry` whose parameters count as large: a frozen body, and a head that adds up."""

import os
import signal
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import coxless
from coxless.training.elastic.driver import committed, deferral
from coxless.training.elastic.entry import current, is_inside
from coxless.training.state.delta import base, wire
from coxless_traces.testkit import reached

STEPS, BODY, HEAD = 4, 4096, 16
EXPECTED = {"body": [float(sum(range(BODY)))], "head": [float(sum(range(1, STEPS + 1)))] * HEAD}
entries = []
"""For each entry of this process: whether its parameters had not come yet, and whether they have come in place."""
received = []


class Kept:
    def __init__(self, model, step):
        self.model, self.step = {name: each.clone() for name, each in model.items()}, step

    def state_dict(self):
        return {"model": self.model, "step": self.step}


def build():
    return {"body": torch.arange(BODY, dtype=torch.float64), "head": torch.zeros(HEAD, dtype=torch.float64)}


def load(entry, model):
    entry.receive(model)
    copy(entry, model)


def copy(entry, model):
    for name, saved in entry.resumed.shared["model"].items():
        model[name].copy_(saved)


def train(resume, model=None):
    entry, model, start = current(), model or build(), 0
    if entry.resumed is not None:  # noted first: a rank that leaves at once fails the rendezvous of a slower one
        entries.append("deferred" if is_joiner(entry) else "whole")
    dist.init_process_group("gloo")
    if entry.resumed is not None:
        saved, start = entry.resumed.shared["model"], entry.resumed.shared["step"]
        resume(entry, model)
        if all(saved[name].data_ptr() == model[name].data_ptr() for name in model):
            entries[-1] = "in place"
        entry.restored(Kept(model, start))
    for step in range(start, STEPS):
        reached("step", step)
        entry.vote(None)
        model["head"] += step + 1
        entry.keep(Kept(model, step + 1))
    reached("end")
    return {"body": [model["body"].sum().item()], "head": model["head"].tolist()}


def run(resume=load, *, outlives=False, dies=None, **options):
    """Returns the result, `entries`, and the bytes of parameters that have come. dies: a rank, amid that transfer."""
    committed.LARGE = base.STAGED_BYTES = 100
    deferral.PATIENCE = 0.5 if resume is behind_a_barrier else 60
    put = base.Assembly.put

    def counted(self, piece, *rest):
        put(self, piece, *rest)
        received.append(piece.nbytes)

    base.Assembly.put = counted
    if dies is not None:
        _die_in_the_transfer(dies)
    options = {"max_attempts": 1, "timeout": timedelta(seconds=120)} | options
    result = coxless.elastic(**options)(train)(resume, build() if outlives else None)
    return result, entries, sum(received)


def once(name):
    """Whether no process has asked for this name before."""
    first = not Path(name).exists()
    Path(name).touch()
    return first


def _die_in_the_transfer(rank):
    """A source dies before it sends the parameters, and the joiner when they are in its model."""
    carry = wire.Wire.carry

    def dying(*arguments):
        dies = is_inside() and os.environ["RANK"] == str(rank) and once("died")
        if not dies or is_joiner(current()):
            carry(*arguments)
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)

    wire.Wire.carry = dying


def is_joiner(entry):
    return entry.resumed.shared["model"]["body"].is_meta


def never_receives(entry, model):
    if not is_joiner(entry):
        copy(entry, model)


def only_holders_receive(entry, model):
    if not is_joiner(entry):
        load(entry, model)


def only_rank_1_receives(entry, model):
    (load if entry.rank == 1 else copy)(entry, model)


def behind_a_barrier(entry, model):
    if entry.rank:
        dist.barrier()
    load(entry, model)
    if not entry.rank:
        dist.barrier()


def raises_before(entry, model):
    if is_joiner(entry):
        raise OSError("the set-up fails")
    load(entry, model)


def has_other_parameters_at_first(entry, model):
    entry.receive({"body": model["body"].float(), "head": model["head"][:3], "other": torch.ones(3)})
    load(entry, model)


def writes_in_between(entry, model):
    load(entry, model)
    model["body"].data[7] += 1
    load(entry, model)


def writes_afterwards(entry, model):
    joins = is_joiner(entry)
    load(entry, model)
    model["body"].data[7] += joins


def holder_dies_before(entry, model):
    if entry.rank == 0 and once("died"):
        os.kill(os.getpid(), signal.SIGKILL)
    load(entry, model)


def holder_dies_after(entry, model):
    load(entry, model)
    if entry.rank == 0 and once("died"):
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()


def tracked():
    """A usual script. Returns its weights, the bytes that were copied for re-entries, and `entries`."""
    committed.LARGE = base.STAGED_BYTES = 100
    clone, copied = committed._clone, []
    committed._clone = lambda tensor: (copied.append(tensor.nbytes), clone(tensor))[1]

    @coxless.elastic
    def main():
        dist.init_process_group("gloo")
        if (resumed := current().resumed) is not None:
            entries.append("deferred" if any(each.is_meta for each in resumed.shared["model"].values()) else "whole")
        del resumed
        torch.manual_seed(0)
        module = torch.nn.Sequential(torch.nn.Linear(64, 64).requires_grad_(False), torch.nn.Linear(64, 1))
        model, optimizer = torch.nn.parallel.DistributedDataParallel(module), torch.optim.Adam(module[1].parameters())
        for step in coxless.track(model, optimizer).range(8):
            reached("step", step)
            optimizer.zero_grad()
            model(torch.full((64,), float(step + dist.get_rank()))).sum().backward()
            optimizer.step()
        return [each.tolist() for each in model.parameters()]

    return main(), sum(copied), entries
