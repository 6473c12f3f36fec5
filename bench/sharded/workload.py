"""What all systems train: square layers with AdamW under FSDP2. Each rank logs its updates to the job's folder."""

import json
import os
import re
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard


class Work(NamedTuple):
    """The size of a job."""

    replicas: int
    shards: int
    width: int
    layers: int
    rows: int
    """Of each rank, while all take part."""
    block: int = 0
    """If above 0, the job waits for its turn before each block of so many steps."""

    @property
    def batch(self) -> int:
        return self.rows * self.replicas * self.shards


def kibibytes(field: str) -> int:
    """Return a field of this process's status, such as VmHWM."""
    return int(re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[0])


class Workload:
    """One rank's model and log."""

    def __init__(self, folder: Path, replica: int, rank: int) -> None:
        self.folder, self.work = folder, Work(*json.loads((folder / "work").read_text()))
        self._who, self._log = {"replica": replica, "rank": rank, "pid": os.getpid()}, (folder / "log").open("a")
        self._data = torch.randn(self.work.batch, self.work.width, generator=torch.Generator().manual_seed(0))
        self._before = kibibytes("VmRSS")

    def build(self, mesh: Any) -> None:
        """Make the model and its optimizer. No rank ever has more than one whole layer."""
        torch.manual_seed(0)
        width = self.work.width
        layers = [
            fully_shard(nn.Sequential(nn.Linear(width, width), nn.GELU()), mesh=mesh) for _ in range(self.work.layers)
        ]
        self.model = fully_shard(nn.Sequential(*layers), mesh=mesh)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)

    def await_turn(self, position: int) -> None:
        """Before a block, wait until the benchmark allows it."""
        if self.work.block and position % self.work.block == 0:
            self._write(waits=position // self.work.block)
            while not (self.folder / f"turn-{position // self.work.block}").exists():
                time.sleep(0.02)

    def backward(self, rows: int) -> Tensor:
        """Run both passes on so many rows, and return the loss."""
        x = self._data[:rows]
        loss = (self.model(x) - x).square().mean()
        loss.backward()
        return loss.detach()

    def updated(self, position: int, replicas: int, samples: int) -> None:
        """Log an update, with the time, the processor time and the peak memory so far."""
        memory = {"peak": kibibytes("VmHWM"), "before": self._before}
        self._write(position=position, replicas=replicas, samples=samples, cpu=time.process_time(), **memory)

    def _write(self, **line: float) -> None:
        self._log.write(json.dumps(self._who | line | {"time": time.monotonic()}) + "\n")
        self._log.flush()
