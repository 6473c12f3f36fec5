"""An edit that acts through the head of an epoch applies from the resumed step on, or is named."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from tests.impl.savepoints.rank.resumes.tables import rows
from tests.impl.savepoints.rank.tracked.kit import disturbed

pytestmark = pytest.mark.usefixtures("warned")


def heads(track, fault, value, stop=None, evaluates=False):
    """Returns what each of 2 x 3 steps has seen."""
    model, seen = nn.Sequential(nn.Linear(1, 1), nn.Dropout()), []
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    state = track(model, optimizer, named=0)
    for epoch in state.range(2):
        if evaluates:
            model(torch.ones(1))
        weight = state.named = model[1].p = optimizer.param_groups[0]["lr"] = value / (epoch + 1)
        made = SimpleNamespace(weight=weight)
        if epoch and value == 1:
            model[0].bias.requires_grad_(False)
        for step in state.range(3):
            if (epoch, step) == stop:
                raise MemoryError
            fault(epoch, step)
            values = {weight, made.weight, state.named, model[1].p, optimizer.param_groups[0]["lr"]}
            seen.append((*values, model[0].bias.requires_grad))
            optimizer.step()
    return seen[3:]


@pytest.mark.slow
def test_an_edit_applies_within_the_interrupted_epoch_and_outlasts_a_fault(launch, warned, tmp_path):
    launch(heads, value=1, stop=(1, 1))
    assert disturbed(heads, 0.5, checkpoint=tmp_path) == [(0.5, False), (0.25, True), (0.25, True)]
    table = rows(warned())
    assert table["optimizer.param_groups[0].lr"] == table["weight"] == ["0.5", "0.5", "0.25", "applies"]
    assert {row[-1] for row in table.values()} == {"applies"}


@pytest.mark.slow
def test_an_edit_can_be_taken_back_within_the_same_epoch(launch):
    launch(heads, value=1, stop=(1, 1))
    launch(heads, value=0.5, stop=(1, 2))
    assert launch(heads, value=1) == [(0.5, False), (0.25, True), (0.5, False)]


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_a_head_that_has_used_the_later_weights_is_named_and_not_applied(launch, warned):
    launch(heads, value=1, stop=(1, 1), evaluates=True)
    assert launch(heads, value=0.5, evaluates=True) == [(0.5, False)] * 3
    table = rows(warned())
    assert table["optimizer.param_groups[0].lr"] == table["weight"] == ["0.5", "0.5", "0.25", "NOT APPLIED"]


@pytest.mark.slow
@pytest.mark.parametrize("note", ["the same", "a harmless edit"])
@pytest.mark.usefixtures("inexact")
def test_what_a_head_reads_from_the_weights_stays(launch, tmp_path, warned, note):
    def script(track, fault, note="the same"):
        model = nn.Linear(1, 1)
        model.load_state_dict({"weight": torch.zeros(1, 1), "bias": torch.zeros(1)})
        state = track(model)
        for _ in state.range(1):
            first, anchor = model.bias.item(), model.bias.detach().clone()
            for step in state.range(3):
                if step == 2 and not (tmp_path / "again").exists():
                    raise MemoryError
                model.bias.data += 1
        return first, anchor.item(), model.bias.item()

    launch(script)
    (tmp_path / "again").touch()
    assert launch(script, note=note) == (0, 0, 3)
    assert bool(warned()) == (note != "the same") and "item" not in vars(torch.Tensor)


def test_a_head_may_build_other_objects_and_containers(launch):
    def script(track, fault, edited):
        state, shared, options = track(), set(), [SimpleNamespace(name="first"), SimpleNamespace(name="second")]
        for _ in state.range(1):
            loss, dtype = (nn.L1Loss(), torch.float64) if edited else (nn.MSELoss(), torch.float32)
            weights, long, chosen = {"ce": 1} | ({"aux": 2} if edited else {}), [edited] * 100, options[edited]
            shared.add(edited)
            for step in state.range(3):
                if step == 2 and not edited:
                    raise MemoryError
        return type(loss).__name__, str(dtype), weights, sum(long), [*shared], chosen.name

    launch(script, edited=False)
    assert launch(script, edited=True) == ("L1Loss", "torch.float64", {"ce": 1, "aux": 2}, 100, [True], "second")


def test_what_a_head_reads_from_a_file_stays_without_an_edit(launch, tmp_path):
    def script(track, fault):
        state = track()
        for _ in state.range(1):
            found = (tmp_path / "again").exists()
            for step in state.range(3):
                if step == 2 and not (tmp_path / "again").exists():
                    raise MemoryError
        return found

    launch(script)
    (tmp_path / "again").touch()
    assert launch(script) is False


@pytest.mark.usefixtures("inexact")
def test_a_value_that_the_loop_changes_too_and_a_tensor_are_named(launch, warned):
    def script(track, fault, value, stop=None):
        state = track()
        for _ in state.range(1):
            noise, mask = value, torch.full((100,), value)
            for step in state.range(3):
                if step == stop:
                    raise MemoryError
                noise *= 2
        return noise, mask[0].item()

    launch(script, value=1, stop=2)
    assert launch(script, value=5) == (8, 1)
    assert rows(warned())["noise"] == ["1", "4", "5", "NOT APPLIED"] and rows(warned())["mask"][-1] == "NOT APPLIED"


@pytest.mark.slow
@pytest.mark.parametrize(("reset", "rate"), [("", 0.5), ("optimizer.param_groups[0].lr", 0.25)])
@pytest.mark.usefixtures("inexact")
def test_a_rate_from_between_two_phases_is_named_and_can_be_reset(launch, warned, monkeypatch, reset, rate):
    def script(track, fault, second, steps):
        model = nn.Linear(1, 1)
        state = track(model, optimizer := torch.optim.SGD(model.parameters(), lr=1.0))
        for _ in state.range(1):
            optimizer.step()
        optimizer.param_groups[0]["lr"] = second
        for _ in state.range(steps):
            optimizer.step()
        return optimizer.param_groups[0]["lr"]

    launch(script, second=0.5, steps=1)
    monkeypatch.setenv("COXLESS_RESET", reset)
    assert launch(script, second=0.25, steps=2) == rate
    assert rows(warned())["optimizer.param_groups[0].lr"][1:] == ["0.5", "0.25", "applies" if reset else "NOT APPLIED"]
