"""A run that leaves out the faults of some budgets is offered all other steps of its model."""

from random import Random

import pytest

from coxless_model.failover.system import Failover
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.testing.run import Run


@pytest.mark.parametrize("runs", [2, pytest.param(50, marks=pytest.mark.long)])
@pytest.mark.parametrize("model", [Mirrors, Failover])
def test_a_separable_budget_changes_no_step_but_its_own_faults(model, runs):
    names = (usual := model().budgets)._fields
    for seed in range(runs):
        chance, run = Random(seed), Run(model(3, 3, usual._make([1] * len(names))))
        while (everything := run.options()) and len(run.actions) < 150:
            paid_by = chance.sample(names, 2)
            assert run.options(paid_by) == tuple(each for each in everything if each.budget in ("", *paid_by))
            free = [each for each in everything if not each.budget]
            run.take(chance.choice(free if free and chance.random() < 0.9 else everything))
