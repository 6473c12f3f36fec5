"""A copy of a model's BatchNorm statistics is that of the lowest rank on all ranks, or the loop is refused."""

import copy

import pytest
import torch
from torch import nn

from coxless.errors import LoopRuleError
from coxless.training import DataParallel, shard
from tests.impl.training.loops.returning import assert_close, job
from tests.impl.training.ranks import TIMEOUT, X, rows_at

pytestmark = pytest.mark.usefixtures("loopback")


def normalized():
    model = nn.Sequential(nn.BatchNorm1d(6))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def state_of_the_lowest_rank():
    model, _ = normalized()
    model(X[shard(rows_at(0), 0, 2)])
    return model.state_dict()


def test_a_state_dict_that_is_kept_after_the_average_has_the_statistics_of_the_lowest_rank(store):
    def script(crew):
        trainer = DataParallel(crew, *normalized(), timeout=TIMEOUT)
        kept = trainer.keep(best=None)
        for step in trainer.steps(1):
            trainer.model(X[step.shard(rows_at(0))]).square().mean().backward()
            step.average()
            kept.best = copy.deepcopy(trainer.model.state_dict())
        return kept.best

    assert_close(job(store, 2, script, returns=False), state_of_the_lowest_rank())


def with_a_teacher(crew, *, is_a_model):
    model, optimizer = normalized()
    teacher = copy.deepcopy(model).requires_grad_(False)
    trainer = DataParallel(crew, [model, teacher] if is_a_model else model, optimizer, timeout=TIMEOUT)
    if not is_a_model:
        trainer.register("teacher", teacher)
    for step in trainer.steps(1):
        x = X[step.shard(rows_at(0))]
        (model(x) * teacher(x)).mean().backward()
    return teacher.state_dict()


def test_a_registered_teacher_with_each_ranks_own_statistics_is_refused(store):
    def script(crew):
        with pytest.raises(LoopRuleError, match=r"'teacher' differs .* as one of the models"):
            with_a_teacher(crew, is_a_model=False)

    job(store, 2, script, returns=False)


def test_a_teacher_that_is_one_of_the_models_has_the_statistics_of_the_lowest_rank(store):
    results = job(store, 2, lambda crew: with_a_teacher(crew, is_a_model=True), returns=False)
    assert_close(results, state_of_the_lowest_rank())
