"""What the scripts share. Each takes `track` as an argument, so that it can also run without coxless."""

import itertools
import random
from functools import cache
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import coxless
from tests.impl.savepoints.rank.tracked import restarts


def untracked(*_, **named):
    """Stands for `coxless.track` in the unmodified script."""
    return SimpleNamespace(range=range, count=itertools.count, iterate=iter, enumerate=enumerate, local=calm, **named)


@cache
def _visits(*_place):
    return itertools.count()  # out of the sight of the loop's variables, which are rolled back


_visits.not_carried = ("cache",)


def fail_once(*place):
    """Raises the first time that a script comes to this place."""
    if next(_visits(*place)) == 0:
        raise OSError(f"a fault at {place}")


def calm(*_place):
    pass


def disturbed(script, *arguments, fault=fail_once, savepoint_every=1, checkpoint=None, max_attempts=20):
    """Runs a script in this process, with a fault at each place that it names."""
    _visits.cache_clear()
    variables = {"COXLESS_SAVEPOINT_EVERY": str(savepoint_every)}
    if checkpoint is not None:
        variables["COXLESS_CHECKPOINT"] = str(checkpoint)
    return restarts.run(lambda: script(coxless.track, fault, *arguments), variables, max_attempts)


def seed(number=0):
    torch.manual_seed(number)
    random.seed(number)
    np.random.seed(number)


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 1))


def samples(count=24):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(1))
    return TensorDataset(x, x.sum(1, keepdim=True))


def parts(batch_size=8, **options):
    seed()
    model = network()
    return model, torch.optim.AdamW(model.parameters(), lr=0.02), DataLoader(samples(), batch_size, True, **options)


def loss_of(model, batch):
    return nn.functional.mse_loss(model(batch[0]), batch[1])


def update(model, optimizer, batch):
    optimizer.zero_grad()
    loss = loss_of(model, batch)
    loss.backward()
    optimizer.step()
    return loss.item()


class Keeper:
    """Its attributes are its `state_dict`."""

    def __init__(self, **fields):
        vars(self).update(fields)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def outcome(*modules, **more):
    """Plain numbers, which compare exactly. The last ones show the state of the generators."""
    weights = [{name: each.tolist() for name, each in module.state_dict().items()} for module in modules]
    return {"weights": weights, **more, "draws": [torch.rand(()).item(), random.random(), np.random.rand()]}
