"""DistributedDataParallel under torchrun. Arguments: the job's folder, and the steps between checkpoints (0: none)."""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from bench.goodput.job import Job
from bench.goodput.ranks.workload import Workload


def save(workload: Workload, position: int, path: Path) -> None:
    """Without fsync: the page cache outlives a process, and no disk is faster."""
    began = time.monotonic()
    torch.save({**workload.state_dict(), "position": position}, path.with_suffix(".new"))
    path.with_suffix(".new").replace(path)
    workload.job.tell("saved", seconds=time.monotonic() - began)


def main(job: Job, every: int) -> None:
    workload, position, checkpoint = Workload(job), 0, job.folder / "checkpoint.pt"
    dist.init_process_group("gloo")
    if checkpoint.exists():
        state = torch.load(checkpoint, mmap=True)
        workload.load_state_dict(state)
        position = state["position"]
    # Every rank has the same weights already.
    model = torch.nn.parallel.DistributedDataParallel(workload.model, init_sync=False)
    while not job.ends_at(position):
        workload.optimizer.zero_grad()
        workload.backward(model, position)
        workload.optimizer.step()
        position += 1
        workload.committed(position, dist.get_world_size())
        if every and position % every == 0 and workload.rank == 0:
            save(workload, position, checkpoint)
    if not every and workload.rank == 0:  # the reference measures what a checkpoint costs, after its last step
        for _ in range(5):
            save(workload, position, checkpoint)
    dist.barrier()
    workload.finish()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Job(Path(sys.argv[1])), int(sys.argv[2]))
