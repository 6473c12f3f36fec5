"""The training script: `python -m bench.recovery.rank CASE`, with the case in JSON. It never ends."""

import json
import math
import os
import sys
import time
from datetime import timedelta
from unittest import mock

import torch
from torch import nn

import coxless
from bench.recovery import log, probe
from bench.recovery.cases import MIB, STEP, Case
from coxless.runtime.crew import JoinOptions
from coxless.runtime.peers import links
from coxless.training import DataParallel

LAYERS = 16
FOR_EVER = 10**9


class FineTuned(nn.Module):  # type: ignore[misc]
    """A large frozen body, which the accelerator would compute, and a small head."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.body = nn.ParameterList(
            nn.Parameter(torch.full((width, width), float(layer)), requires_grad=False) for layer in range(LAYERS)
        )
        self.head = nn.Linear(min(width, 256), min(width, 256))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.head(inputs[:, : self.head.in_features])


def width_of(case: Case) -> int:
    bytes_of_a_weight = 12 if case.kind == "adam" else 4
    return max(8, round(math.sqrt(case.mib * MIB / bytes_of_a_weight / LAYERS)))


def build(case: Case) -> tuple[nn.Module, torch.optim.Optimizer]:
    began, width = time.monotonic(), width_of(case)
    torch.manual_seed(0)
    if case.kind == "frozen":
        model = FineTuned(width)
    else:
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=1e-5, fused=True)
    log.write("built", seconds=time.monotonic() - began)
    return model, optimizer


def compute(case: Case, model: nn.Module) -> None:
    """Each rank has other inputs, so the weights stay equal only if the gradients are averaged."""
    inputs = torch.full((1, width_of(case)), 1.0 + log.rank(), requires_grad=True)
    inputs.register_hook(probe.computed)
    time.sleep(STEP)
    loss = model(inputs).square().mean()
    probe.die_if_asked()
    loss.backward()


def train(case: Case) -> None:
    model, optimizer = build(case)
    timeout = timedelta(seconds=30 if case.marked else 5)
    times: JoinOptions = (
        {} if case.sockets else {"heartbeat_interval": timedelta(seconds=1), "heartbeat_timeout": timeout}
    )
    with coxless.join_from_env(**times) as crew:
        for step in DataParallel(crew, model, optimizer, observer=probe.after_sharing).steps(FOR_EVER):
            probe.step(step.position, step.size, model, optimizer)
            compute(case, model)


def main(case: Case) -> None:
    if not case.marked:
        os.environ.pop("COXLESS_MEMBER_FILE", None)
    if not case.marked and not case.sockets:  # no connection is closed, as when a machine vanishes
        mock.patch.object(links, "own_host", return_value=None).start()
    torch.set_num_threads(1)
    probe.install()
    train(case)


if __name__ == "__main__":
    main(Case(*json.loads(sys.argv[1])))
