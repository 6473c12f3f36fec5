"""A learning rate that the loop body sets, when its step fails or is saved."""

from typing import Any

import pytest
import torch
from torch import nn

from coxless.training import DataParallel
from tests.impl.training.ranks import Crew, Harbour

pytestmark = pytest.mark.usefixtures("loopback")


def rates(store: Any, first: Any) -> list[float]:
    """The rate after each of three updates. The second one halves it, and fails once."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=first)
    seen, failed = [], False
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer)
    trainer.local("failed")
    for step in trainer.steps(3):
        with step:
            if step.position == 1:
                optimizer.param_groups[0]["lr"] /= 2
            if step.position == 1 and not failed:
                failed = True
                raise MemoryError
            model(torch.ones(1)).backward()
            seen.append(float(optimizer.param_groups[0]["lr"]))
    return seen


def test_a_step_that_is_repeated_halves_the_rate_once(store: Any) -> None:
    assert rates(store, 1.0) == [1.0, 0.5, 0.5]


def test_a_rate_that_is_a_tensor_stays_that_tensor(store: Any) -> None:
    rate = torch.tensor(1.0)
    assert rates(store, rate) == [1.0, 0.5, 0.5]
    assert rate == 0.5


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("betas", lambda: [0.5, 0.75]),
        ("betas", lambda: (torch.tensor(0.5), torch.tensor(0.75))),
        ("eps", lambda: torch.tensor([0.5])),
    ],
    ids=["a list", "tensors in a tuple", "another option's tensor"],
)
def test_a_step_that_is_repeated_changes_an_option_in_place_once(store, name, make):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    (group,), seen = optimizer.param_groups, []
    group[name] = option = make()
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer)
    trainer.local("seen")
    for step in trainer.steps(1):
        with step:
            if isinstance(option, list):
                group[name][0] /= 2
            else:
                group[name][0].div_(2)
            seen.append(float(group[name][0]))
            if len(seen) == 1:
                raise MemoryError
            model(torch.ones(1)).backward()
    assert seen == [0.25, 0.25] and option[0] == 0.25


@pytest.mark.parametrize("make", [list, lambda both: tuple(map(torch.tensor, both))], ids=["a list", "tensors"])
def test_a_rollback_does_not_write_into_an_option_that_the_failed_step_has_put_in(store, make):
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    (group,), seen = optimizer.param_groups, []
    group["betas"], later = make([0.5, 0.75]), make([0.25, 0.5])
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer)
    trainer.local("seen")
    for step in trainer.steps(1):
        with step:
            before, group["betas"] = float(group["betas"][0]), later
            seen.append((before, float(later[0])))
            if len(seen) == 1:
                raise MemoryError
            model(torch.ones(1)).backward()
    assert seen == [(0.5, 0.25), (0.5, 0.25)]


@pytest.mark.parametrize("several", [False, True])
def test_a_state_that_is_saved_in_the_loop_body_has_the_rate_of_before(store: Any, several: bool) -> None:
    model = nn.Linear(1, 1)
    first, last = torch.optim.SGD([model.bias], lr=3.0), torch.optim.SGD([model.weight], lr=1.0)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, [first, last] if several else last)
    for _ in trainer.steps(1):
        last.param_groups[0]["lr"] /= 2
        saved = trainer.state_dict()["optimizer"]
    assert (saved["1"] if several else saved)["param_groups"][0]["lr"] == 1.0
    assert last.param_groups[0]["lr"] == 0.5
