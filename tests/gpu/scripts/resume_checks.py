"""Broadcasts a sampler's order over NCCL, and compares the fingerprints of steps on a GPU."""

import os
import random
from types import SimpleNamespace

import torch
import torch.distributed as dist
from harness import report
from torch.utils.data import DataLoader
from workload import set_up

from coxless.savepoints.rank.resumes import fingerprint
from coxless.savepoints.trainers.samplers import agree_on_order


def fingerprints(scale):
    weight = torch.nn.Parameter(torch.ones(2, device="cuda"))
    weight.grad = torch.tensor([3.0 * scale, -4.0 * scale], device="cuda")
    optimizer = torch.optim.SGD([weight], lr=1, momentum=0.9)
    optimizer.step()
    update = fingerprint.of_update("sgd", optimizer, {id(weight): "w"}, {})
    return update, fingerprint.of_state("sgd", optimizer), fingerprint.of_weights({"w": weight})


set_up()
rank = int(os.environ["RANK"])
dist.init_process_group("nccl")
loader = DataLoader(range(20), 20, shuffle=True)
torch.manual_seed(rank)
random.seed(rank)
agree_on_order(loader, SimpleNamespace(resplit=True))
order = next(iter(loader)).tolist(), random.random()
dist.destroy_process_group()

(update, state, weights), again, rounded, wrong = map(fingerprints, (1, 1, 1.001, 1.1))
pairs = [(update, again[0]), (update, rounded[0]), (update, wrong[0]), (state, rounded[1])]
report(
    order=order,
    numbers=[*update["gradients"][0][2:], state["norms"]["momentum_buffer"], *weights["weights"][0][2:]],
    verdicts=[str(fingerprint.compared(*pair).result) for pair in pairs],
)
