"""What both the script and the training set is merged, or named with a way out."""

import time
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from coxless._internal.state.changes import merged_list
from coxless.errors import CoxlessError
from tests.impl.savepoints.rank.resumes.tables import rows

pytestmark = pytest.mark.usefixtures("warned")


@pytest.mark.parametrize(
    ("saved", "now", "merged"),
    [
        ([9, 2], [1, 5], [9, 5]),
        ([1, 2, 3], [1, 5], [1, 5, 3]),
        ([9, 2], [5, 5], None),
        ([2], [1, 5], None),
        ([1, 2], [1], None),
    ],
)
def test_a_list_takes_all_of_its_edited_items_or_none(saved, now, merged):
    assert merged_list([1, 2], saved, now) == merged


def test_an_edited_item_applies_beside_one_that_the_loop_changes(launch, warned):
    def script(track, fault, steps, second):
        state, config = track(named=[1, second]), SimpleNamespace(weights=[1, second], mode=str(second))
        rebound, tensor = (1, second), torch.tensor([1, second])
        for _ in state.range(steps):
            for each in (state.named, config.weights, tensor):
                each[0] += 1
            rebound, config.mode = (rebound[0] + 1, rebound[1]), "late"
        return state.named, config.weights, [*rebound], tensor.tolist()

    launch(script, steps=1, second=5)
    assert launch(script, steps=2, second=7) == ([3, 7], [3, 7], [3, 7], [3, 5])
    table = rows(warned())
    assert table["config.weights"] == ["[1, 5]", "[2, 5]", "[1, 7]", "applies"]
    assert table["config.mode"] == ["'5'", "'late'", "'7'", "NOT APPLIED"] and table["tensor"][-1] == "NOT APPLIED"


def test_a_string_that_the_training_leaves_alone_is_in_no_checkpoint(launch, tmp_path):
    def script(track, fault):
        token = "".join(reversed("terces"))
        config = SimpleNamespace(token=token, tokens=[token], note="")
        for _ in track().range(1):
            config.note = "public"

    launch(script)
    stored = b"".join(each.read_bytes() for each in tmp_path.rglob("*.slot"))
    assert b"public" in stored and b"secret" not in stored


@pytest.mark.slow
def test_a_flag_that_ends_each_launch_is_named_with_a_way_out_that_works(launch, warned, monkeypatch):
    def script(track, fault, last):
        stop = False
        for step in track().range(9):
            if stop:
                break
            stop = step == last
        return step

    assert [launch(script, last=1), launch(script, last=5)] == [2, 2]
    assert any("`stop = True`" in each and "--reset" in each for each in warned())
    monkeypatch.setenv("COXLESS_RESET", "stop; stpo")
    assert launch(script, last=5) == 6
    assert [each[:26] for each in warned() if "no effect" in each] == ["--reset stpo has no effect"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["inferred", "explicit"])
def test_the_row_of_a_named_value_that_is_reset_shows_what_the_first_launch_has_built(
    launch, warned, monkeypatch, mode
):
    def script(track, fault, steps, noise):
        state = track(noise=noise)
        for _ in state.range(steps):
            state.noise /= 2
        return state.noise

    monkeypatch.setenv("COXLESS_STATE", mode)
    launch(script, steps=2, noise=1.0)
    monkeypatch.setenv("COXLESS_RESET", "state.noise")
    assert launch(script, steps=3, noise=8.0) == 4.0
    assert rows(warned())["state.noise"] == ["1", "0.25", "8", "applies"]


def test_a_sum_of_times_with_a_limit_goes_on_and_is_named_at_the_resume(launch, warned):
    def script(track, fault, steps):
        spent = for_the_log = losses = 0.0
        for _ in track().range(steps):
            began = time.perf_counter()
            seconds = 100 + (time.perf_counter() - began)
            spent += seconds
            for_the_log += seconds
            losses += 0.5
            if spent > 1000 or losses > 1000:
                break
        return spent // 100

    assert [launch(script, steps=steps) for steps in (1, 2)] == [1, 2]
    assert [each.rpartition(" add ")[2] for each in warned() if "adds up times" in each] == ["--reset spent."]


def own_checkpoints(track, fault, folder, steps, load=None):
    model = nn.Linear(1, 1, bias=False)
    model.load_state_dict({"weight": torch.zeros(1, 1)} if load is None else torch.load(folder / load))
    for step in track(model).range(steps):
        model.weight.data += 1
        torch.save(model.state_dict(), folder / f"step{step}.pt")
        if step == 1:
            torch.save(model.state_dict(), folder / "best.pt")
    return model.weight.item()


@pytest.mark.slow
def test_a_rollback_through_the_scripts_own_file_is_refused_and_its_newest_file_is_none(
    launch, warned, tmp_path_factory
):
    folder = tmp_path_factory.mktemp("own")
    launch(own_checkpoints, folder=folder, steps=3)
    with pytest.raises(CoxlessError, match=r"step0\.pt.*older than.*step2\.pt.*--resume-from"):
        launch(own_checkpoints, folder=folder, steps=4, load="step0.pt")
    assert [launch(own_checkpoints, folder=folder, steps=steps, load="step2.pt") for steps in (4, 5)] == [4, 5]
    assert not any("replaces" in each for each in warned())
    assert launch(own_checkpoints, folder=folder, steps=6, load="best.pt") == 6
    assert any("the weights of step 1, and the savepoint of step 5 replaces" in each for each in warned())
