"""Trains with whole hosts as the members of the job, so that the ranks of a host fail and rejoin together.

On each host: coxless run --ranks 2 examples/hosts.py STORE HOST HOSTS
"""

import os
import sys
import time

import coxless.hosts  # before torch
from coxless.training import DataParallel, batch_at

import torch

store, host, hosts = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])

x = torch.randn(1000, 8, generator=torch.Generator().manual_seed(0))
y = x.sum(dim=1, keepdim=True)

torch.manual_seed(0)  # the same model on every rank
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

with coxless.hosts.join(store, host=host, hosts=hosts, run_id="example") as crew:
    trainer = DataParallel(crew, model, optimizer)
    for step in trainer.steps(600):
        rows = step.shard(batch_at(step.position, samples=len(x), batch_size=60))
        loss = torch.nn.functional.mse_loss(model(x[rows]), y[rows])
        loss.backward()
        if step.position % 50 == 0:
            ranks = [member.rank for member in step.iteration.participants]
            print(f"update {step.position} by ranks {ranks}; this is process {os.getpid()}", flush=True)
        time.sleep(0.05)  # leaves you time to kill a rank

print("trained", trainer.position, "updates; the first weight is", model.weight[0, 0].item(), flush=True)
