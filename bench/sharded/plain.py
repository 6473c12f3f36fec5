"""One rank of plain HSDP under torchrun. Its argument is the job's folder."""

import itertools
import os
import sys
from pathlib import Path

import torch._dynamo
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

from bench.sharded.workload import Workload


def main(folder: Path) -> None:
    dist.init_process_group("gloo")
    workload = Workload(folder, *divmod(dist.get_rank(), int(os.environ["SHARDS"])))
    work = workload.work
    workload.build(init_device_mesh("cpu", (work.replicas, work.shards), mesh_dim_names=("replicate", "shard")))
    for position in itertools.count():
        workload.optimizer.zero_grad()
        workload.await_turn(position)
        dist.all_reduce(workload.backward(work.rows))  # all systems log the mean loss
        workload.optimizer.step()
        workload.updated(position + 1, work.replicas, work.batch)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main(Path(sys.argv[1]))
