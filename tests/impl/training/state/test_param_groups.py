"""A script that holds a parameter group or an option in a variable trains alike after the state was loaded."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam, Optimizer

from coxless.training import DataParallel
from tests.impl.training.loops.returning import assert_close, dies, job
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build, loss_of, rows_at

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL, SAVED = 5, 2


def set_up(kind=Adam):
    """A model and its optimizer, with a variable for each thing that a schedule may write to."""
    model = build(0)[0]
    rate, betas = torch.tensor(0.1), (torch.tensor(0.9), torch.tensor(0.99))
    optimizer = kind([{"params": model[0].parameters()}, {"params": model[2].parameters()}], lr=rate, betas=betas)
    first, last = groups = optimizer.param_groups
    last["betas"] = listed = [0.9, 0.99]
    held = SimpleNamespace(groups=groups, first=first, rate=rate, beta=first["betas"][0], listed=listed)
    return model, optimizer, held


def by_a_group(held, position):
    held.first["lr"] = 0.1 / (1 + position)


def by_the_list_of_groups(held, position):
    held.groups[1]["lr"] = 0.1 / (1 + position)


def by_a_tensor_that_two_groups_share(held, position):
    held.rate.fill_(0.1 / (1 + position))


def by_a_tensor_in_a_tuple(held, position):
    held.beta.fill_(0.9 / (1 + position))


def by_a_list(held, position):
    held.listed[0] = 0.9 / (1 + position)


def from_a_tensor_that_must_stay(held, position):
    held.first["lr"] = held.rate / (1 + position)


def from_a_tensor_that_returns_after_a_warm_up(held, position):
    for group in held.groups:
        group["lr"] = held.rate if position >= SAVED else held.rate / 10
        group["betas"] = (0.9, 0.99)  # so that no option at all is in place during the warm-up


SCHEDULES = [
    by_a_group,
    by_the_list_of_groups,
    by_a_tensor_that_two_groups_share,
    by_a_tensor_in_a_tuple,
    by_a_list,
    from_a_tensor_that_must_stay,
    from_a_tensor_that_returns_after_a_warm_up,
]


def with_plain_torch(schedule):
    model, optimizer, held = set_up()
    for position in range(TOTAL):
        schedule(held, position)
        optimizer.zero_grad()
        loss_of(model, rows_at(position)).backward()
        optimizer.step()
    return model.state_dict()


def resumed(store, schedule, kind=Adam):
    """The weights of a second trainer, which goes on from what the first has saved in the middle of a step."""
    saved = None
    for _ in range(2):
        model, optimizer, held = set_up(kind)
        trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer)
        if saved is not None:
            trainer.load_state_dict(saved)
        for step in trainer.steps(TOTAL):
            schedule(held, step.position)
            if step.position == SAVED:
                saved = copy.deepcopy(trainer.state_dict())
            loss_of(model, rows_at(step.position)).backward()
    return model.state_dict()


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_resumed_training_follows_a_schedule_that_writes_to_what_the_script_holds(store, caplog, schedule):
    assert_close([resumed(store, schedule)], with_plain_torch(schedule))


@pytest.mark.parametrize("schedule", [by_a_group, by_a_tensor_that_two_groups_share, from_a_tensor_that_must_stay])
def test_ranks_that_have_received_the_state_follow_such_a_schedule_too(store, caplog, schedule):
    def script(crew):
        model, optimizer, held = set_up()
        for step in DataParallel(crew, model, optimizer, timeout=TIMEOUT).steps(TOTAL):
            schedule(held, step.position)
            dies(crew, 0, when=step.position == SAVED)
            loss_of(model, step.shard(rows_at(step.position))).backward()
        return model.state_dict()

    assert_close(job(store, 2, script), with_plain_torch(schedule))
    assert "other hyperparameters" not in caplog.text


class SharesItsGroups(Optimizer):
    """As SAM: it loads the groups itself, and hands them to the inner optimizer."""

    def __init__(self, params, **options):
        super().__init__(params, options)
        self.inner = Adam(self.param_groups, **options)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state

    def step(self):
        self.inner.step()

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.inner.param_groups, self.inner.state = self.param_groups, self.state


class TakesTheInnerGroups(SharesItsGroups):
    """As Lookahead: the inner optimizer loads the groups."""

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state


@pytest.mark.parametrize("kind", [SharesItsGroups, TakesTheInnerGroups])
def test_a_wrapper_and_its_inner_optimizer_keep_the_same_groups(store, kind):
    assert_close([resumed(store, by_a_group, kind)], with_plain_torch(by_a_group))


def test_an_optimizer_that_replaces_its_groups_by_itself_gets_the_held_ones_back(store):
    class Replaces(Adam):
        def load_state_dict(self, state):
            super().load_state_dict(state)
            self.param_groups = list(map(dict, self.param_groups))

    assert_close([resumed(store, by_a_group, Replaces)], with_plain_torch(by_a_group))


@pytest.mark.parametrize("is_wrapped", [False, True], ids=["itself", "within an object"])
def test_a_rollback_leaves_a_registered_optimizer_the_group_that_the_script_holds(store, is_wrapped):
    inner = SGD(nn.Linear(1, 1).parameters(), lr=1.0)
    (group,), rates = inner.param_groups, []
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    holder = SimpleNamespace(inner=inner, state_dict=inner.state_dict, load_state_dict=inner.load_state_dict)
    trainer.register("inner", holder if is_wrapped else inner)
    trainer.local("rates")
    for step in trainer.steps(2):
        with step:
            group["lr"] /= 2
            rates.append(inner.param_groups[0]["lr"])
            if len(rates) == 1:
                raise MemoryError
            loss_of(trainer.model, rows_at(step.position)).backward()
    assert rates == [0.5, 0.5, 0.25]


class OwnFormat(SharesItsGroups):
    def state_dict(self):
        return {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        for name, each in dict(state).items():
            getattr(self, name).load_state_dict(each)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state


class ListFormat(OwnFormat):
    def state_dict(self):
        return list(super().state_dict().items())


@pytest.mark.parametrize("kind", [OwnFormat, ListFormat])
@pytest.mark.parametrize(("name", "factor"), [("lr", 0.5), ("eps", 30)])
def test_an_optimizer_with_a_format_of_its_own_resumes_with_the_options_from_before_the_step(store, kind, name, factor):
    def schedule(held, _position):
        held.first[name] = float(held.first[name]) * factor

    assert_close([resumed(store, schedule, kind)], with_plain_torch(schedule))


def test_a_dictionary_of_its_own_keeps_a_held_tensor_and_a_list_warns(store, caplog):
    schedule = by_a_tensor_that_two_groups_share
    assert_close([resumed(store, schedule, OwnFormat)], with_plain_torch(schedule))
    assert "is no dictionary" not in caplog.text
    resumed(store, schedule, ListFormat)
    assert "ListFormat.state_dict is no dictionary" in caplog.text


@pytest.mark.parametrize("kind", [OwnFormat, ListFormat])
def test_a_registered_optimizer_with_a_format_of_its_own_gets_back_just_what_it_has_saved(store, kind):
    optimizer, betas = kind(nn.Linear(1, 1).parameters(), lr=1.0), []
    optimizer.param_groups[0]["betas"] = [0.5, 0.75]
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    trainer.register("own", optimizer)
    trainer.local("betas")
    for step in trainer.steps(1):
        with step:
            optimizer.param_groups[0]["betas"][0] /= 2
            betas.append(optimizer.inner.param_groups[0]["betas"][0])
            if len(betas) == 1:
                raise MemoryError
            loss_of(trainer.model, rows_at(step.position)).backward()
    assert betas == [0.25, 0.25]
