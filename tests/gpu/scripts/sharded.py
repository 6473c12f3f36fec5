"""Replicas under FSDP2 on `DataParallel`, and then the same training in plain torch on the CPU.

FSDP's communicator and that between the replicas are in use at once, on the streams of both.
"""

import os

import torch
from harness import report, strike
from torch.distributed.fsdp import fully_shard
from workload import STEPS_WITH_DROPOUT, Autoencoder, learned, samples, set_up

import coxless.hosts
from coxless.training import DataParallel, batch_at

STEPS, BATCH, MAX_NORM = 12, 7, 0.1


def rows_at(position):
    return batch_at(position, samples=len(data), batch_size=BATCH)


def clip(model):
    return torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)


set_up()
data, model, plain, buckets, sizes = samples(), Autoencoder().cuda(), Autoencoder(), [], []
with coxless.hosts.join_from_env() as crew:
    mesh = crew.device_mesh("cuda")
    for module in (model.decoder, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    options = {"backend": os.environ["BACKEND"], "bucket_bytes": 1024, "checkpoint": "checkpoints", "every": 4}
    trainer = DataParallel(crew, model, optimizer, observer=lambda event, *_: buckets.append(event), **options)
    for step in trainer.steps(STEPS):
        strike(step.position)
        buckets.clear()
        model(data[step.shard(rows_at(step.position))].cuda(), STEPS_WITH_DROPOUT).backward()
        sizes.append((step.size, "bucket" in buckets))
        step.average()
        clip(model)
    moved = learned(model)

optimizer = torch.optim.SGD(plain.parameters(), 0.1, momentum=0.9)
for position in range(STEPS):
    optimizer.zero_grad()
    plain(data[rows_at(position)], STEPS_WITH_DROPOUT).backward()
    assert clip(plain) > MAX_NORM
    optimizer.step()
report(learned=moved, expected=learned(plain), sizes=sizes)
