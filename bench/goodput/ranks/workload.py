"""The model, its data and its optimizer: a residual network that learns a function of a few numbers, with Adam."""

import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

from bench.goodput.job import Job

FEATURES = 16


class Network(nn.Module):  # type: ignore[misc]
    def __init__(self, width: int, depth: int) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(FEATURES, width), nn.Linear(width, 1)
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(depth))

    def forward(self, inputs: Tensor) -> Tensor:
        hidden = self.first(inputs)
        for layer in self.layers:
            hidden = hidden + layer(hidden).tanh() / len(self.layers)
        return self.last(hidden)


def loss_of(model: nn.Module, samples: int, seed: int) -> Tensor:
    inputs = torch.randn(samples, FEATURES, generator=torch.Generator().manual_seed(seed))
    return nn.functional.mse_loss(model(inputs), inputs.sin().sum(dim=1, keepdim=True))


def local(tensor: Tensor) -> Tensor:
    """This rank's shard of a DTensor, or the tensor itself."""
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _process_began() -> float:
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    return time.monotonic() - (time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK"))


def _shard(model: Network) -> None:
    # Only a sharded script pays for these imports at a restart.
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (*model.layers, model):
        fully_shard(part, mesh=mesh, reshard_after_forward=False)


class Workload:
    """One rank's replica, or its shard. The latter needs the process group."""

    def __init__(self, job: Job) -> None:
        job.tell("imported", process_began=_process_began())
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self.job, self.work, self.rank = job, job.work(), int(os.environ["RANK"])
        self.model = Network(self.work.width, self.work.depth)
        if self.work.sharded:
            _shard(self.model)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-4, fused=True)
        job.tell("built")

    def parallel(self) -> nn.Module:
        """The model as the plain script calls it. Every rank has the same weights already."""
        return self.model if self.work.sharded else nn.parallel.DistributedDataParallel(self.model, init_sync=False)

    def step(self, wrapped: nn.Module, position: int) -> None:
        """A step of the plain script."""
        self.optimizer.zero_grad()
        loss = self.backward(wrapped, position)
        self.optimizer.step()
        total, ranks = loss.clone(), dist.get_world_size()
        dist.all_reduce(total)
        self.committed(position + 1, ranks, mean_loss=total.item() / ranks, loss=loss.item())

    def backward(self, wrapped: nn.Module, position: int) -> Tensor:
        """Compute this rank's gradients, and return its loss. `wrapped` is the model as the system calls it."""
        self.job.tell("stepping")
        loss = loss_of(wrapped, self.work.batch, seed=1 + position * self.work.ranks + self.rank)
        time.sleep(self.work.batch * self.work.sample_seconds)
        loss.backward()
        return loss.detach()

    def committed(self, position: int, participants: int, *, mean_loss: float, **details: object) -> None:
        """Report that the model has `position` updates, the last from the samples of so many ranks, and its loss."""
        self.job.tell("committed", position=position, participants=participants, mean_loss=mean_loss, **details)

    def make_moments(self) -> None:
        """Make Adam's state as its first step would, so that it can be loaded in place."""
        for parameter in self.model.parameters():
            moments = {name: torch.zeros_like(parameter) for name in ("exp_avg", "exp_avg_sq")}
            self.optimizer.state[parameter] = {"step": torch.zeros(()), **moments}

    def tensors(self) -> dict[str, Tensor]:
        """All state by name, in its own memory."""
        return {
            f"{name}/{kind}": tensor.detach()
            for name, parameter in self.model.named_parameters()
            for kind, tensor in {"value": parameter, **self.optimizer.state[parameter]}.items()
        }

    def share_of(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """This rank's part of replicated tensors."""
        by_size = sorted(tensors, key=lambda name: tensors[name].numel())
        return {name: tensors[name] for name in by_size[self.rank :: self.work.ranks]}

    def state_dict(self) -> dict[str, object]:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, object]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])

    def finish(self) -> None:
        """Report what this rank has learned."""
        moments = [self.optimizer.state[parameter] for parameter in self.model.parameters()]
        tensors = [*self.model.parameters(), *(each[name] for each in moments for name in ("exp_avg", "exp_avg_sq"))]
        digest = hashlib.sha256()
        for tensor in tensors:
            digest.update(local(tensor.detach()).numpy())
        torch.manual_seed(0)
        with torch.no_grad():
            untrained = Network(self.work.width, self.work.depth)
            first, last = (loss_of(model, 64, seed=0).item() for model in (untrained, self.model))
        self.job.tell(
            "finished",
            digest=digest.hexdigest(),
            updates=int(moments[0]["step"]),
            first_loss=first,
            last_loss=last,
        )
