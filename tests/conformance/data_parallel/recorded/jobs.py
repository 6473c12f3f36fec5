"""Real crews in threads that record their training."""

from datetime import timedelta
from functools import partial

import pytest
import torch

import coxless
from coxless.stores.listening import bind, listen
from coxless.stores.torch_stores import fresh_clone
from coxless.training import DataParallel
from coxless_traces.conformance.data_parallel.recorded import check_updates
from coxless_traces.recordings.files import read_folder
from tests.impl.crews import QUICK
from tests.impl.training.ranks import Killed, together

TOTAL = 6
TIMING = QUICK | {"heartbeat_timeout": timedelta(seconds=50)}


def record(folder, script, ranks=2, **variables):
    """Run script(crew, life) on each rank, again after Killed. Returns the files, and what each rank ended with."""
    store = listen(bind("127.0.0.1", 0), "127.0.0.1")

    def supervise(rank):
        for life in range(3):
            try:
                with coxless.join(fresh_clone(store), rank=rank, world_size=ranks, **TIMING) as crew:
                    return script(crew, life)
            except Killed:
                continue

    variables |= {"COXLESS_TRACE": str(folder), "COXLESS_REJOIN_TIMEOUT": "30", "GLOO_SOCKET_IFNAME": "lo"}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        results = together([partial(supervise, rank) for rank in range(ranks)])
    return read_folder(folder)[0], results


def check(files):
    return check_updates(*([file for file in files if file.kind == kind] for kind in ("training", "rank")))[0]


def trainer_of(crew, optimizer=torch.optim.SGD, **options):
    model = torch.nn.Linear(1, 1)
    return DataParallel(crew, model, optimizer(model.parameters(), lr=0.1), **options)


def learn(trainer, scale=1.0):
    (trainer.model(torch.ones(1)) * scale).sum().backward()


def troubled(crew, life):
    """The first attempt at position 2 fails, and rank 1 dies at position 4. Rank 0 waits for it in a sum."""
    trainer, errors = trainer_of(crew), [ArithmeticError] * (crew.rank == 1)
    trainer.local("errors")
    for step in trainer.steps(TOTAL):
        if step.position == 2:
            with step:
                if errors:
                    raise errors.pop()
                learn(trainer)
            continue
        if (crew.rank, life, step.position) == (1, 0, 4):
            raise Killed
        learn(trainer)
        step.average()
        trainer.sum(1)
    return trainer.position
