"""Two ranks note their peak memory without and with `step.average()`. Then one ends, and the other's abort stalls."""

import os
import time
from datetime import timedelta

import torch
from harness import on_stand_in, report
from torch import nn
from workload import set_up

import coxless
from coxless.training import DataParallel
from coxless.training.group import sentinel

set_up()
model, peaks = nn.Sequential(*(nn.Linear(256, 256) for _ in range(8))).cuda(), []
optimizer, x = torch.optim.AdamW(model.parameters(), foreach=True), torch.ones(2, 256, device="cuda")
with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, optimizer, bucket_bytes=1 << 20, timeout=timedelta(seconds=30))
    for averages in (False, True):
        for step in trainer.steps(trainer.position + 6):
            if step.position % 6 == 4:
                torch.cuda.reset_peak_memory_stats()
            model(x).mean().backward()
            if averages:
                step.average()
        peaks.append(torch.cuda.max_memory_allocated())
    for step in trainer.steps(18):
        if (step.position, step.size) == (16, 2):
            if step.index:
                os._exit(0)
            # On a real GPU the kernels of an all-reduce that is never aborted would block others at random.
            if on_stand_in():
                sentinel._abort = lambda backend: time.sleep(3600)
        model(x).mean().backward()
    report(peaks=peaks, position=trainer.position)
    os._exit(0)
