"""The plain script with `coxless.track` and its defaults. The argument is the job's folder."""

import sys
from pathlib import Path

import coxless  # before torch

# isort: split
import torch.distributed as dist

from bench.goodput.job import Job
from bench.goodput.ranks.workload import Workload


def train(job: Job) -> None:
    dist.init_process_group("gloo")
    workload = Workload(job)
    model = workload.parallel()
    for position in coxless.track(model, workload.optimizer).range(sys.maxsize >> 16):
        if not job.goes_on(position):
            break
        workload.step(model, position)
    workload.finish()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    train(Job(Path(sys.argv[1])))
