"""Trainings on the imitated GPU. Each runs in the process of a rank: the device is registered for a whole process."""

import os
import signal
from datetime import timedelta

import torch
from torch import nn

import coxless
from coxless.training import DataParallel, batch_at
from coxless_traces.testkit.gpu import FakeNccl, gpu, synchronize

UPDATES = 8
TIMEOUT = timedelta(minutes=10)
"""Longer than a test may take: no recovery here waits for it."""
X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))


class Centred(nn.Module):
    """Its buffer is None until the first forward pass."""

    def __init__(self):
        super().__init__()
        self.register_buffer("centre", None)

    def forward(self, x):
        if self.centre is None:
            self.centre = torch.full((x.shape[1],), 0.25, device=x.device)
        return x - self.centre


def network(*, lazy=False, norm=True):
    """norm: without its buffers, no broadcast follows the gradients, and a dead rank holds nobody up after them."""
    torch.manual_seed(0)
    layers = [nn.Linear(4, 8), *[nn.BatchNorm1d(8)] * norm, nn.Tanh(), *[Centred()] * lazy, nn.Linear(8, 1)]
    model = nn.Sequential(*layers).to(gpu())
    return model, torch.optim.Adam(model.parameters(), lr=0.01)


def loss_of(model, x):
    x = x.to(gpu())
    return (model(x) - x.sum(dim=1, keepdim=True)).square().mean()


def rows_of(step):
    return step.shard(batch_at(step.position, samples=len(X), batch_size=12))


def weights_of(model):
    return {name: each.cpu() for name, each in model.state_dict().items()}


def is_first_life():
    return os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def train(*, backend=FakeNccl, aborts="", synchronizes=False, lazy=False, norm=True, **options):
    """aborts: in which collective of position 4 the last rank aborts and dies, so that the others get stale numbers."""
    model, optimizer = network(lazy=lazy, norm=norm)
    buckets = []

    def strike(place):
        if (place, trainer.position) == (aborts, 4) and crew.rank == crew.world.world_size - 1 and is_first_life():
            FakeNccl.abort_next_collective(then=die)

    def observer(name, _, details):
        if name == "bucket":
            buckets.append(details["bucket"])
            if details["bucket"] == max(buckets):
                strike("gradients")
                strike("early gradients")

    with coxless.join_from_env(min_ranks=int(os.environ["WORLD_SIZE"])) as crew:
        options = {"timeout": TIMEOUT, "bucket_bytes": 64, "observer": observer} | options
        trainer = DataParallel(crew, model, optimizer, backend=backend, **options)
        kept = trainer.keep(seen=torch.zeros(1, device=gpu()), total=0.0)
        for step in trainer.steps(UPDATES):
            loss_of(model, X[rows_of(step)]).backward()
            kept.seen = kept.seen + torch.ones(1, device=gpu())
            if synchronizes:
                synchronize()
            if aborts in ("early gradients", "sum", "never"):
                step.average()
                strike("sum")
                total = trainer.sum(step.position + 1)
                assert total == (step.position + 1) * step.size  # also in an attempt that will not count
                kept.total += total
        assert trainer._driver.participants._overlap, "no gradient was on its way while the loop body ran"
        return weights_of(model), kept.seen.item(), kept.total
