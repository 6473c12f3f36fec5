"""One rank under `coxless run --sharded`. Its argument is the job's folder."""

import sys
from pathlib import Path

import coxless.hosts
from coxless.training import DataParallel

# isort: split
import torch
import torch._dynamo  # the first optimizer would import it, and a standby is to have done that

from bench.sharded.workload import Workload


def main(folder: Path) -> None:
    with coxless.hosts.join_from_env() as crew:
        workload = Workload(folder, crew.rank // crew.local.world.world_size, crew.local.rank)
        workload.build(crew.device_mesh("cpu"))

        def observe(event: str, *_: object) -> None:
            if event == "applied":
                workload.updated(trainer.position, len(step.iteration.participants), workload.work.batch)

        trainer = DataParallel(crew, workload.model, workload.optimizer, observer=observe)
        for step in trainer.steps(10**9):
            workload.await_turn(step.position)
            step.report(loss=workload.backward(len(step.shard(torch.arange(workload.work.batch)))))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
