"""The model, its data and its optimizer: a residual network that learns a function of a few numbers, with Adam."""

import hashlib
import os
import time

import torch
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


class Workload:
    """One rank's replica."""

    def __init__(self, job: Job) -> None:
        job.tell("imported")
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self.job, self.work, self.rank = job, job.work(), int(os.environ["RANK"])
        self.model = Network(self.work.width, self.work.depth)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-4, fused=True)
        job.tell("built")

    def backward(self, wrapped: nn.Module, position: int) -> None:
        """This rank's part of a step, up to the gradients. `wrapped` is the model as the system calls it."""
        loss = loss_of(wrapped, self.work.batch, seed=1 + position * self.work.ranks + self.rank)
        time.sleep(self.work.batch * self.work.sample_seconds)
        loss.backward()

    def committed(self, position: int, participants: int) -> None:
        """Report that the model has `position` updates, the last from the samples of so many ranks."""
        self.job.tell("committed", position=position, participants=participants)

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
            digest.update(tensor.detach().numpy())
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
            state_bytes=sum(tensor.nbytes for tensor in tensors),
        )
