"""What the user has changed before a resume applies, or is named."""

import math

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.utils.data import DataLoader, Subset

from coxless._internal.state.changes import Change, applied, compare, table
from coxless.errors import StateMismatchError
from coxless.savepoints.rank.resumes.edits import Edits
from tests.impl.savepoints.rank.resumes.tables import rows
from tests.impl.savepoints.rank.tracked.kit import Keeper, calm, disturbed, network, outcome, seed, untracked, update

pytestmark = pytest.mark.usefixtures("warned")


def batch():
    return torch.randn(4, 4), torch.randn(4, 1)


def test_an_edit_applies_exactly_where_the_training_has_changed_nothing():
    then = {"edited": 1, "trained": 1, "both": 1, "nan": math.nan, "gone": 1}
    saved, now = then | {"trained": 2, "both": 2}, {"edited": 3, "trained": 1, "both": 3, "nan": math.nan, "new": 1}
    changes = compare(then, saved, now)
    assert (applied(changes), list(changes)) == ({"edited": 3}, ["edited", "both"])
    assert applied(compare(then, saved, now, applies=False)) == {}


def test_the_table_is_short_and_begins_with_the_conflicts():
    layers = [Change(f"{number}.requires_grad", False, True, True, False) for number in range(500)]
    assert table([*layers, Change("noise", 1.0, 3.0, False, 0.5)]) == [
        "what                          built then  saved  built now  result",
        "noise                         1           0.5    3          NOT APPLIED",
        "0.requires_grad and 499 more  False       False  True       applies",
    ]
    assert table(Change(f"n{each}", 0, 1, True) for each in range(100))[17:] == ["and 84 more"]


def unfreezing(track, fault, steps, way, frozen=False, by_hand=None):
    seed()
    model = network()
    model[0].requires_grad_(not frozen or way == "after track")
    head = [*model[1:].parameters()]
    groups = [{"params": [*model[0].parameters()], "lr": 0.125 if way == "new group" else 0.25}, {"params": head}]
    if way in ("filtered", "new group") and frozen and by_hand is None:
        groups = head
    elif way == "filtered":
        groups = model.parameters()
    optimizer = torch.optim.Adam(groups, lr=0.25)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    state = track(model, optimizer, scheduler)
    model[0].requires_grad_(not frozen)
    for step in state.range(steps):
        if step == by_hand:
            model.requires_grad_()
        update(model, optimizer, batch())
        scheduler.step()
    return outcome(model)


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("way", ["flag", "after track", "filtered", "new group"])
def test_an_unfrozen_layer_trains_from_the_checkpoint_on(launch, warned, way):
    launch(unfreezing, steps=2, way=way, frozen=True)
    assert launch(unfreezing, steps=4, way=way) == unfreezing(untracked, calm, 4, way, frozen=True, by_hand=2)
    assert rows(warned())["0.weight.requires_grad"] == ["False", "False", "True", "applies"]


@pytest.mark.slow
def test_a_checkpoint_that_does_not_tell_who_has_frozen_a_layer_keeps_that_and_says_so(launch, warned, monkeypatch):
    def save_as_before(self, draft):
        built = {key: self._built[key] for key in ("groups", "schedulers", "values", "layers", "is fresh")}
        draft.own.update({"constants": {}, "set-up": {"built": built}})

    with monkeypatch.context() as patched:
        patched.setattr(Edits, "save", save_as_before)
        launch(unfreezing, steps=2, way="flag", frozen=True)
    assert launch(unfreezing, steps=4, way="flag") == unfreezing(untracked, calm, 4, "flag", frozen=True)
    assert rows(warned()) == {
        f"0.{each}.requires_grad": ["?", "False", "True", "NOT APPLIED"] for each in ("weight", "bias")
    }


@pytest.mark.slow
def test_a_mode_from_the_set_up_yields_to_the_head_of_the_epoch(launch):
    def script(track, fault, evaluates):
        model = nn.Sequential(nn.Dropout(), nn.Dropout()).train(not evaluates)
        state = track(model)
        for _ in state.range(1):
            model[0].train()
            for step in state.range(3):
                if step == 2 and not evaluates:
                    raise MemoryError
        return [each.training for each in model]

    launch(script, evaluates=False)
    assert launch(script, evaluates=True) == [True, False]


class Counting(nn.BatchNorm1d):
    calls = 0

    def forward(self, inputs):
        self.calls += 1
        return super().forward(inputs) * self.calls


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("wrap", [torch.compiler.disable, checkpoint_wrapper])  # the first wraps as torch.compile does
def test_a_block_may_gain_and_lose_a_wrapper(launch, warned, wrap):
    def script(track, fault, steps, wraps=False):
        seed()
        model = nn.Sequential(nn.Sequential(nn.Linear(4, 4), nn.Dropout().eval()), Counting(4), nn.Linear(4, 1))
        if wraps:
            model[0], model[1] = wrap(model[0]), torch.compiler.disable(model[1])
        optimizer = torch.optim.Adam(model.parameters())
        for _ in track(model, optimizer).range(steps):
            update(model, optimizer, batch())
        return [each.tolist() for each in model.state_dict().values()]

    results = [launch(script, steps=steps, wraps=steps == 4) for steps in (2, 4, 6)]
    assert results == [script(untracked, calm, steps) for steps in (2, 4, 6)]
    assert warned() == []


def test_a_restart_keeps_the_mode_of_a_block_that_differs_from_its_wrappers():
    def script(track, fault):
        block = nn.Linear(1, 1)
        model = checkpoint_wrapper(nn.Sequential(checkpoint_wrapper(block))).eval()
        for step in track(model).range(2):
            fault() if step else block.train()
        return [each.training for each in model.modules()]

    assert disturbed(script) == [False, False, False, True]


@pytest.mark.slow
def test_a_memory_format_of_the_loop_is_restored_and_one_of_the_set_up_is_an_edit(launch):
    def script(track, fault, steps, changes_at=None, built=torch.contiguous_format):
        model = nn.Conv2d(2, 3, 2)
        model.register_buffer("mask", torch.ones(3, 2, 2, 2))
        for step in track(model.to(memory_format=built)).range(steps):
            if step == changes_at:
                model.to(memory_format=torch.channels_last)
            if step > 1:
                fault(step)
        return model.weight.stride(), model.mask.stride()

    expected = script(untracked, calm, 1, changes_at=0)
    assert disturbed(script, 4, 0) == expected != launch(script, steps=1)
    assert launch(script, steps=2, built=torch.channels_last) == expected


class Stopper(Keeper):
    def __init__(self, number):
        self.patience, self.waited, self.labels = number, number, {"cat": number}


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_each_kind_of_setting_takes_the_edit_and_each_kind_of_state_stays(launch, warned):
    def script(track, fault, number):
        model, stopper = nn.Linear(1, 1), Stopper(number)
        for name in ("persistent", "table", "sum"):
            model.register_buffer(name, torch.tensor(number), persistent=name == "persistent")
        optimizer = torch.optim.SGD(model.parameters())
        state = track(model, optimizer, stopper=stopper, limit=number)
        optimizer.param_groups[0]["lr"] = number
        for _ in state.range(1):
            optimizer.step()
            stopper.waited += 1
            model.sum += 1
        return [*map(int, model.buffers())], vars(stopper), state.limit, optimizer.param_groups[0]["lr"]

    launch(script, number=1)
    assert launch(script, number=5) == ([1, 5, 2], {"patience": 5, "waited": 2, "labels": {"cat": 1}}, 5, 5)
    assert {name: row[-1] for name, row in rows(warned()).items()} == {
        **dict.fromkeys(["table", "stopper.patience", "state.limit", "optimizer.param_groups[0].lr"], "applies"),
        **dict.fromkeys(["persistent", "sum", "stopper.waited", "stopper.labels.cat"], "NOT APPLIED"),
    }


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_a_string_or_a_short_buffer_is_named_and_applies_with_reset(launch, warned, monkeypatch):
    def script(track, fault, steps, weight, **attributes):
        loss, stopper = nn.CrossEntropyLoss(torch.tensor([1.0, weight])), Stopper(0)
        vars(stopper).update(attributes)
        for _ in track(loss, stopper=stopper).range(steps):
            stopper.waited += 1
        return loss.weight.tolist(), stopper.mode, stopper.cap, stopper.betas

    edited = {"weight": 3.0, "mode": "max", "cap": 5, "betas": (3, 4)}
    launch(script, steps=1, weight=1.0, mode="min", cap=None, betas=(1, 2))
    assert launch(script, steps=2, **edited) == ([1.0, 1.0], "min", 5, (3, 4))
    results = {name: row[-1] for name, row in rows(warned()).items() if name.startswith(("weight", "stopper."))}
    assert results == {
        **dict.fromkeys(["weight", "stopper.mode"], "NOT APPLIED"),
        **dict.fromkeys(["stopper.cap", "stopper.betas"], "applies"),
    }
    monkeypatch.setenv("COXLESS_RESET", "weight; stopper.mode")
    assert launch(script, steps=3, **edited) == ([1.0, 3.0], "max", 5, (3, 4))
    assert not any("no effect" in each for each in warned())


def loading(track, fault, size, fails_at=None, samples=24, mark=None, workers=0):
    seed()
    dataset, optimizer, updates = Subset(range(24), range(samples)), torch.optim.SGD(network().parameters()), [[]]
    if mark:
        dataset.coxless_fingerprint = mark
    loader = DataLoader(dataset, size, shuffle=True, num_workers=workers)
    for _ in track(optimizer, loader).range(2):
        for number, indices in enumerate(loader, 1):
            if len(updates) == fails_at:
                raise MemoryError
            updates[-1] += indices.tolist()
            if number * size % 6 == 0:
                optimizer.step()
                updates.append([])
    return updates


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(("then", "now", "workers"), [(6, 3, 0), (2, 3, 0), (3, 2, 1)])
def test_another_batch_size_at_the_same_global_batch_keeps_each_update(launch, warned, then, now, workers):
    launch(loading, size=then, fails_at=2)
    assert launch(loading, size=now, workers=workers) == loading(untracked, calm, then)
    assert rows(warned())["loader.batch_size"] == [str(then), str(then), str(now), "applies"] and len(warned()) == 1


@pytest.mark.slow
def test_a_changed_dataset_is_refused_with_a_way_out_that_works(launch, warned):
    launch(loading, size=6, fails_at=2)
    with pytest.raises(StateMismatchError, match=r'set dataset\.coxless_fingerprint = "any"'):
        launch(loading, size=6, samples=18)
    launch(loading, size=6, samples=18, mark="any", fails_at=5)
    assert rows(warned())["loader.dataset"] == ["24 samples", "24 samples", "18 samples", "applies"]
    assert launch(loading, size=6, samples=18)[1:] == loading(untracked, calm, 6, samples=18)[1:]
