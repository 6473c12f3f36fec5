"""The last checkpoint has the last weights wherever the script leaves its loops. A resume repeats the last steps."""

from functools import partial

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from coxless.errors import CoxlessError
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, fail_once, loss_of, outcome, parts, untracked

pytestmark = pytest.mark.usefixtures("warned")


def script(track, fault, *, limit=None, place="after", accumulated=1, epochs=5, scale=1):
    """It leaves both loops at a place in the step of batch number `limit`. An epoch has 3 batches."""
    model, optimizer, loader = parts()
    state = track(model, optimizer, loader, batches=0)

    def train():
        for _ in state.range(epochs):
            for batch in loader:
                state.batches += 1
                fault(state.batches)
                if (state.batches, "before") == (limit, place):
                    return
                (scale * loss_of(model, batch)).backward()
                if (state.batches, "between") == (limit, place):
                    return
                if state.batches % accumulated == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                if (state.batches, "after") == (limit, place):
                    return

    train()
    return outcome(model)


def launched(folder, every=4, fault=calm, **options):
    """Checks the result and the newest checkpoint. Returns its step, and the updates that the launch has made."""
    made = []
    with register_optimizer_step_post_hook(lambda *_: made.append(1)):
        result = disturbed(partial(script, **options), fault=fault, savepoint_every=every, checkpoint=folder)
    assert result == script(untracked, calm, **options)
    last = max(folder.glob("savepoint-*"))
    assert [{key: each.tolist() for key, each in torch.load(last / "model.pt").items()}] == result["weights"]
    return int(last.name.split("-")[1]), len(made)


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(("place", "steps"), [("after", 7), ("before", 6), ("between", 6)])
def test_a_later_launch_goes_on_from_the_savepoint_before_the_last_weights(place, steps, tmp_path):
    assert launched(tmp_path, limit=7, place=place) == (steps, steps)
    assert launched(tmp_path, limit=7, place=place) == (steps, steps - 4)
    assert launched(tmp_path, every=1, limit=11, fault=lambda batch: batch == 6 and fail_once()) == (11, 1 + 7)
    assert launched(tmp_path) == (15, 5)
    assert launched(tmp_path) == (15, 0)


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["inferred", "explicit"])
def test_a_script_that_ends_before_its_first_savepoint_has_its_weights_saved_and_begins_anew(
    mode, tmp_path, monkeypatch
):
    monkeypatch.setenv("COXLESS_STATE", mode)
    assert launched(tmp_path, limit=2) == (2, 2)
    assert launched(tmp_path, limit=3) == (3, 3)
    assert launched(tmp_path, limit=6) == (6, 6)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["inferred", "explicit"])
def test_a_loop_that_runs_out_within_an_accumulation_has_its_last_weights_saved(mode, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", mode)
    assert launched(tmp_path, accumulated=2) == (7, 7)
    assert launched(tmp_path, accumulated=2, epochs=7) == (10, 6)


@pytest.mark.long
def test_a_later_training_that_ends_before_its_first_savepoint_has_its_own_last_weights(tmp_path):
    def both(track, fault, limit):
        return script(track, fault, epochs=2), script(track, fault, limit=limit)

    for limit in (1, 8, 9):
        result = disturbed(both, limit, fault=calm, savepoint_every=4, checkpoint=tmp_path)
        assert result == both(untracked, calm, limit)
        saved = torch.load(tmp_path / f"savepoint-{6 + limit:09d}/model.pt")
        assert [{key: each.tolist() for key, each in saved.items()}] == result[1]["weights"]


_RESUME = "the resume at step 4 (of step 7 only the weights were saved)"


@pytest.mark.slow
def test_the_first_repeated_step_is_compared_with_its_first_run(tmp_path, monkeypatch, caplog):
    launched(tmp_path, limit=7)
    with caplog.at_level("INFO", "coxless"):
        launched(tmp_path, limit=7)
    assert "the training resumes at step 4: the script has ended between two savepoints" in caplog.text
    assert f"{_RESUME} is exact" in caplog.text

    weights = (path := tmp_path / "savepoint-000000007/model.pt").read_bytes()
    with pytest.raises(CoxlessError, match="the resume at step 4 is not exact"):
        launched(tmp_path, limit=7, scale=3)
    assert f"{_RESUME} differs from the first run" in caplog.text
    assert path.read_bytes() == weights


@pytest.mark.slow
def test_repeated_steps_that_cannot_be_compared_are_not_called_exact(tmp_path, caplog):
    launched(tmp_path, limit=7)
    for path in tmp_path.glob("savepoint-*/*/fingerprints.*"):
        path.unlink()
    with caplog.at_level("INFO", "coxless"):
        launched(tmp_path, limit=7)
    assert f"{_RESUME} is not checked" in caplog.text
