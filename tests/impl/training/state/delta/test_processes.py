"""Real ranks with a large state, whose script has several loops, so that a rank that returns has to catch up first."""

import os
import signal
from functools import partial

import pytest
import torch
from torch import nn

import coxless
from coxless._internal.trees import pieces
from coxless.training import DataParallel, EpochGroup, batch_at
from coxless.training.state.delta import base
from coxless_traces.testkit import kill_at

pytestmark = pytest.mark.processes

FROZEN = 1 << 20
"""Bytes."""


def train(folder, source_dies_at=0):
    pieces.PIECE_BYTES, base.STAGED_BYTES = 4096, 0
    start, received, exchanges = EpochGroup.start_all_to_all, [], []

    def watched(group, output, input, incoming, outgoing):
        received.append(sum(incoming))
        exchanges.extend([1] * (trainer.position > 0 and any(outgoing)))
        if crew.member.rank == 0 and len(exchanges) == source_dies_at > 0 and not (folder / "died").exists():
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        start(group, output, input, incoming, outgoing)

    EpochGroup.start_all_to_all = watched
    torch.manual_seed(0)
    x, model = torch.randn(96, 64), nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 1))
    model.register_parameter("body", nn.Parameter(torch.randn(FROZEN // 4), requires_grad=False))
    optimizer = torch.optim.Adam([*model[0].parameters(), *model[1].parameters()])
    with coxless.join_from_env(min_ranks=3) as crew:
        trainer = DataParallel(crew, model, optimizer)
        for epoch in (1, 2, 3):
            for step in trainer.steps(10 * epoch):
                rows = step.shard(batch_at(step.position, samples=len(x), batch_size=12))
                (model(x[rows]) - model.body[rows, None]).square().mean().backward()
    return {"model": model.state_dict(), "moments": optimizer.state_dict()["state"]}, sum(received)


@pytest.mark.long
@pytest.mark.parametrize("source_dies_at", [0, 2, 6], ids=["nobody else", "while it catches up", "in the sync"])
def test_a_rank_returns_without_the_frozen_body_being_sent_whoever_dies_meanwhile(crew, tmp_path, source_dies_at):
    usual = crew(3, partial(train, tmp_path)).results
    killed = crew(3, partial(train, tmp_path, source_dies_at), kill_at("averaged@17", rank=2)).results
    for state, _ in killed:
        torch.testing.assert_close(state, usual[0][0], rtol=0, atol=0)
    assert (tmp_path / "died").exists() == bool(source_dies_at)
    assert 3 * 64 * 64 * 4 <= killed[2][1] < FROZEN / 8
    assert killed[1][1] == 0
