"""A script that holds an optimizer's option in a variable trains alike after a resume."""

import pytest
import torch

from coxless.savepoints.rank.state.settings import Settings
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, untracked
from tests.impl.training.ranks import build, loss_of, rows_at
from tests.impl.training.state.test_param_groups import SAVED, SCHEDULES, TOTAL, set_up

pytestmark = pytest.mark.slow


def by_a_new_tensor_that_the_groups_share(held, position):
    if position == 0:
        held.groups[0]["lr"] = held.groups[1]["lr"] = torch.tensor(0.05)
    held.first["lr"].mul_(0.5)


def train(track, fault, schedule, is_assigned_late):
    model, optimizer, held = set_up()
    state = track(model, optimizer)
    if is_assigned_late:
        held.rate = held.rate * 2
        for group in held.groups:
            group["lr"] = held.rate
    for position in state.range(TOTAL):
        if position == SAVED:
            fault()
        schedule(held, position)
        optimizer.zero_grad()
        loss_of(model, rows_at(position)).backward()
        optimizer.step()
    return [each.tolist() for each in model.parameters()]


@pytest.mark.parametrize("is_assigned_late", [False, True], ids=["given", "assigned after track"])
@pytest.mark.parametrize("mode", ["inferred", "explicit"])
@pytest.mark.parametrize("schedule", [*SCHEDULES, by_a_new_tensor_that_the_groups_share])
def test_a_resume_follows_a_schedule_that_uses_what_the_script_holds(schedule, mode, is_assigned_late, monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", mode)
    assert disturbed(train, schedule, is_assigned_late) == train(untracked, calm, schedule, is_assigned_late)


def rates_in_use(track, _fault, steps, rates):
    """Step 3 halves the script's first rate. Returns the optimizer's rates in the steps that ran."""
    model, used = build(0)[0], []
    tensors = {each: torch.tensor(each) for each in rates}  # so equal rates are one tensor
    groups = [{"params": model[2 * number].parameters(), "lr": tensors[each]} for number, each in enumerate(rates)]
    state = track(model, optimizer := torch.optim.SGD(groups))
    for position in state.range(steps):
        if position == 3:
            tensors[rates[0]].div_(2)
        used.append([group["lr"].item() for group in optimizer.param_groups])
        optimizer.step()
    return used


def test_an_edit_may_give_groups_that_shared_a_rate_one_each(monkeypatch, tmp_path):
    monkeypatch.setenv("COXLESS_STATE", "explicit")
    disturbed(rates_in_use, 2, [1.0, 1.0], checkpoint=tmp_path)
    assert disturbed(rates_in_use, 4, [4.0, 1.0], checkpoint=tmp_path) == [[4, 1], [2, 1]]


def test_a_checkpoint_of_an_earlier_release_still_leaves_the_script_its_tensor(monkeypatch, tmp_path):
    monkeypatch.setenv("COXLESS_STATE", "explicit")
    state_dict = Settings.state_dict

    def without_places(settings):
        return {key: each for key, each in state_dict(settings).items() if key != "in_place"}

    with monkeypatch.context() as released:
        released.setattr(Settings, "state_dict", without_places)
        disturbed(rates_in_use, 2, [4.0, 1.0], checkpoint=tmp_path)
    assert disturbed(rates_in_use, 4, [4.0, 1.0], checkpoint=tmp_path) == [[4, 1], [2, 1]]


def test_a_set_up_that_loads_the_optimizer_only_in_a_later_start_keeps_the_tensor_that_it_takes_then(tmp_path):
    def script(track, fault, path):
        state = track(model := build(0)[0], optimizer := torch.optim.SGD(model.parameters(), lr=torch.tensor(1.0)))
        if path.exists():
            optimizer.load_state_dict(torch.load(path))
        rate = optimizer.param_groups[0]["lr"]
        for position in state.range(4):
            fault(position // 2)
            rate.fill_(position)
            optimizer.step()
            torch.save(optimizer.state_dict(), path)
        return optimizer.param_groups[0]["lr"].item()

    assert disturbed(script, tmp_path / "own.pt") == 3


def test_edits_of_a_list_and_of_a_dtype_outlast_a_group_that_the_loop_has_added(tmp_path):
    def script(track, _fault, steps, betas, dtype):
        model = build(0)[0]
        optimizer = torch.optim.RAdam(model[0].parameters(), torch.tensor(0.5, dtype=dtype), betas)
        for position in track(model, optimizer).range(steps):
            if position == 0:
                optimizer.add_param_group({"params": model[2].parameters()})
            optimizer.step()
        return optimizer.param_groups[0]["betas"], betas, optimizer.param_groups[0]["lr"].dtype

    disturbed(script, 2, [0.9, 0.99], torch.bfloat16, checkpoint=tmp_path)
    assert disturbed(script, 4, [0.5, 0.75], torch.float, checkpoint=tmp_path) == (*[[0.5, 0.75]] * 2, torch.float)


def test_a_resume_says_that_a_tensor_which_the_loop_has_put_in_is_new(caplog):
    disturbed(train, by_a_new_tensor_that_the_groups_share, False)
    assert caplog.text.count("had replaced the tensor param_groups[0]['lr']") == 1
