"""One rank of a tiny model. Its argument is "coxless" or "ddp". It trains until it is killed."""

import itertools
import os
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

RANKS = 3


class Work:
    """What every system trains. A sleep of $COMPUTE seconds stands for the accelerator."""

    def __init__(self) -> None:
        """Returns when the benchmark starts the job, so that no import takes the processor from a running one."""
        torch.manual_seed(0)
        self.model = torch.nn.Linear(8, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        print("imported in", os.getpid())
        while not Path("go").exists():
            time.sleep(0.05)

    def backward(self, model: torch.nn.Module) -> None:
        x = torch.randn(20, 8)
        time.sleep(float(os.environ["COMPUTE"]))
        torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True)).backward()

    def tell(self, updates: int, ranks: int) -> None:
        """Note that so many updates are committed. All hosts have the same clock."""
        with open(f"{socket.gethostname()}.commits", "a", encoding="utf-8") as file:
            print(time.monotonic(), updates, ranks, file=file)


def with_coxless() -> None:
    import coxless
    from coxless.training import DataParallel

    work = Work()
    with coxless.join(os.environ["STORE"], rank=int(os.environ["RANK"]), world_size=RANKS) as crew:
        for step in DataParallel(crew, work.model, work.optimizer).steps(10**9):
            work.tell(step.position, step.size)
            work.backward(work.model)


def with_ddp() -> None:
    work = Work()
    dist.init_process_group("gloo", "tcp://h0:29500", rank=int(os.environ["RANK"]), world_size=RANKS)
    model = torch.nn.parallel.DistributedDataParallel(work.model)
    for position in itertools.count():
        work.tell(position, RANKS)
        work.backward(model)
        work.optimizer.step()
        work.optimizer.zero_grad()


if __name__ == "__main__":
    {"coxless": with_coxless, "ddp": with_ddp}[sys.argv[1]]()
