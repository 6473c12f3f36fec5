"""A GAN with `DataParallel`: two models with an optimizer each, and a moving average of one of them.

    coxless run --ranks 2 examples/loops/several_models.py

The artist learns to draw points on a circle. The critic learns to tell them from real ones. Kill a rank: it gets both
models and the average from the others when it comes back.
"""

import coxless  # before torch
from coxless.training import DataParallel, generator

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

BATCH = 64

torch.manual_seed(0)  # the same models on every rank
artist = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
critic = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 1))
optimizers = [
    torch.optim.Adam(artist.parameters(), lr=0.003, betas=(0.5, 0.99)),
    torch.optim.Adam(critic.parameters(), lr=0.01, betas=(0.5, 0.99)),
]
average = AveragedModel(artist, multi_avg_fn=get_ema_multi_avg_fn(0.9))


def follow(event: str, *_: object) -> None:
    if event == "applied":  # the optimizers have stepped
        average.update_parameters(artist)


with coxless.join_from_env(min_ranks=2) as crew:  # one rank alone waits until the other one is back
    trainer = DataParallel(crew, [artist, critic], optimizers, observer=follow)
    trainer.register("average", average)
    for step in trainer.steps(100):
        # Seeded by the step's position, so that a repeated step draws the same numbers.
        noise = torch.randn(BATCH, 2, generator=generator(0, step.position))
        mine = step.shard(noise)
        drawn = artist(mine)
        if step.position % 2:
            wanted = torch.ones(len(mine), 1)
            loss = nn.functional.binary_cross_entropy_with_logits(critic(drawn), wanted)
            loss.backward(inputs=list(artist.parameters()))  # the critic learns nothing from this
        else:
            points = torch.cat([nn.functional.normalize(mine), drawn.detach()])
            wanted = torch.cat([torch.ones(len(mine), 1), torch.zeros(len(mine), 1)])
            nn.functional.binary_cross_entropy_with_logits(critic(points), wanted).backward()
        step.report(radius=drawn.norm(dim=1).mean())
        if step.first and step.position > 0 and step.position % 20 == 0:
            radius = trainer.reported.mean("radius")  # over all ranks, in the last committed update
            print(f"{step.position} updates: distance from the centre {radius:.2f}", flush=True)
