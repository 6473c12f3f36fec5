"""The DDP script with `coxless.elastic` and its defaults, under `coxless run`. The argument is the job's folder."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist

import coxless
from bench.goodput.job import Job
from bench.goodput.ranks.workload import Workload


@coxless.elastic
def train(workload: Workload) -> None:
    workload.job.tell("entered")
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(workload.model, init_sync=False)
    state = coxless.track(model, workload.optimizer)
    for position in state.count():
        if workload.job.ends_at(position):
            break
        workload.optimizer.zero_grad()
        workload.backward(model, position)
        workload.optimizer.step()
        workload.committed(position + 1, dist.get_world_size())
    workload.finish()
    dist.destroy_process_group()


if __name__ == "__main__":
    train(Workload(Job(Path(sys.argv[1]))))
