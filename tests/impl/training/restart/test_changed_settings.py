"""A hyperparameter that the user changes before a resume applies, or the resume is refused."""

from functools import partial

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, StepLR

from coxless.errors import NoProgressError, StateMismatchError
from coxless.training import DataParallel
from coxless.training.restart.checkpoints import Checkpoints
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, Killed, X, Y, together
from tests.impl.training.restart.test_checkpoints import positions
from tests.impl.training.restart.test_restart import written

pytestmark = pytest.mark.usefixtures("loopback")


def built(lr=0.1, momentum=0.5, gamma=None):
    model = torch.nn.Linear(X.shape[1], Y.shape[1])
    for parameter in model.parameters():
        torch.nn.init.constant_(parameter, 0.1)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=momentum)
    return model, optimizer, gamma and StepLR(optimizer, 3, gamma)


def train(crew, folder, parts, totals, body=lambda step, group: None, between=lambda group: None, registers=False):
    """Returns the rate and the momentum of each step that it has made."""
    model, optimizer, scheduler = parts

    def observe(name, *_):
        if name == "applied" and registers:
            scheduler.step()
        written()

    options = {"timeout": TIMEOUT, "checkpoint": folder, "every": 2, "observer": observe}
    trainer, used = DataParallel(crew, model, optimizer, None if registers else scheduler, **options), {}
    trainer.keep(best=0.0)  # or each resume advises it
    if registers:
        trainer.register("schedule", scheduler)
    try:
        for total in totals:
            for step in trainer.steps(total):
                body(step, group := optimizer.param_groups[0])
                used[step.position] = group["lr"], group["momentum"]
                torch.nn.functional.mse_loss(model(X), Y).backward()
            between(optimizer.param_groups[0])
    finally:
        crew.harbour.kill(crew.member)
        written()
    return used


@pytest.fixture
def job(store, tmp_path):
    return lambda parts, *totals, **options: train(Crew(Harbour(store, 1), 0), tmp_path, parts, totals, **options)


def forget_the_set_up(folder):
    """As the releases have written them."""
    for path in folder.glob("position-*.pt"):
        saved = torch.load(path)
        state = {name: each for name, each in saved.items() if name not in ("set_up", "digest", "format", "trains")}
        Checkpoints(folder).write(state, saved["trains"])


@pytest.mark.slow
@pytest.mark.parametrize("registers", [False, True])
def test_changes_apply_from_the_checkpoint_on_and_only_once(job, caplog, registers):
    job(built(0.1, 0.5, 0.5), 4, registers=registers)
    used = job(built(0.01, 0.9, 0.2), 7, registers=registers)
    assert used == {4: (pytest.approx(0.005), 0.9), 5: (pytest.approx(0.005), 0.9), 6: (pytest.approx(0.001), 0.9)}
    assert "lr` (was 0.1, is 0.01)" in caplog.text and "gamma` (was 0.5, is 0.2)" in caplog.text
    caplog.clear()
    assert job(built(0.01, 0.9, 0.2), 8, registers=registers) == {7: used[6]}
    assert not caplog.text


def test_a_new_rate_gives_the_schedule_that_torch_has_for_it(job):
    def cosine(lr):
        model, optimizer, _ = built(lr)
        return model, optimizer, CosineAnnealingLR(optimizer, 10)

    job(cosine(0.1), 4)
    (_, optimizer, scheduler), expected = cosine(0.02), []
    for _ in range(8):
        expected.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    assert [lr for lr, _ in job(cosine(0.02), 8).values()] == pytest.approx(expected[4:])


def test_a_rate_that_the_loop_has_set_is_no_change(job, caplog):
    job(built(), 4, body=lambda step, group: group.update(lr=group["lr"] / 2))
    assert (job(built(), 5), caplog.text) == ({4: (0.1 / 16, 0.5)}, "")


def test_a_new_rate_of_a_later_loop_applies(job):
    job(built(), 2, 4, between=lambda group: group.update(lr=0.05))
    assert job(built(), 2, 5, between=lambda group: group.update(lr=0.02)) == {4: (0.02, 0.5)}
    assert job(built(), 2, 6, between=lambda group: group.update(lr=0.01)) == {5: (0.01, 0.5)}


def test_a_rate_that_the_script_computes_between_loops_from_a_scheduled_one_is_no_edit(job):
    def halve(group):
        group["lr"] /= 2

    job(built(gamma=0.5), 3, 4, between=halve)
    assert job(built(gamma=0.5), 3, 5, between=halve) == {4: (0.025, 0.5)}


def test_an_edit_of_what_the_loop_has_changed_too_is_refused_and_the_checkpoint_stays(job):
    job(built(), 2, body=lambda step, group: group.update(momentum=0.7))
    with pytest.raises(StateMismatchError, match=r"momentum` \(was 0.5, is 0.9\).*Undo the edit"):
        job(built(momentum=0.9), 4)
    assert job(built(), 3) == {2: (0.1, 0.7)}


@pytest.mark.slow
@pytest.mark.parametrize(("gamma", "rate"), [(None, 0.1), (0.5, 0.05)])
def test_a_checkpoint_of_a_release_resumes_and_each_resume_names_the_old_value(job, tmp_path, caplog, gamma, rate):
    job(built(0.1, gamma=gamma), 3)
    forget_the_set_up(tmp_path)
    assert (job(built(0.1, gamma=gamma), 4), caplog.text) == ({3: (rate, 0.5)}, "")
    forget_the_set_up(tmp_path)
    for position in (4, 5):
        assert job(built(0.01, gamma=gamma), position + 1) == {position: (rate, 0.5)}
        assert "lr` (was 0.1, is 0.01)" in caplog.text and "assign it in the loop body" in caplog.text
        caplog.clear()


@pytest.mark.slow
def test_a_restart_within_a_job_changes_nothing(job, caplog, monkeypatch):
    job(built(0.1), 4)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    assert job(built(0.01), 5) == {4: (0.1, 0.5)}
    assert "(was 0.1, is 0.01)" in caplog.text
    monkeypatch.setattr(Crew, "run_id", "the next job")
    assert job(built(0.01), 6) == {5: (0.01, 0.5)}


@pytest.mark.slow
def test_a_rank_that_joins_applies_nothing_and_its_checkpoint_hides_nothing(job, store, tmp_path, caplog):
    def dies(step, group):
        if step.position == 2:
            raise Killed

    harbour = Harbour(store, 2)

    def rank(number, lr, **options):
        return train(Crew(harbour, number), tmp_path, built(lr), [4], **options)

    _, used = together([partial(rank, 0, 0.1, body=dies), partial(rank, 1, 0.01)])
    assert isinstance(used, dict), used
    assert set(used.values()) == {(0.1, 0.5)}
    job(built(0.01), 5)
    assert "lr` (was 0.1, is 0.01)" in caplog.text


@pytest.mark.parametrize("is_given", [False, True])
def test_a_checkpoint_flag_of_the_launcher_is_not_ignored_silently(job, caplog, monkeypatch, is_given):
    if is_given:
        monkeypatch.setenv("COXLESS_CHECKPOINT_KEEP", "7")
    job(built(), 1)
    assert ("use its arguments `every` and `keep`" in caplog.text) == is_given


def test_a_change_applies_to_the_checkpoint_of_a_release_once_it_has_been_resumed_unchanged(job, tmp_path):
    job(built(0.1), 2)
    forget_the_set_up(tmp_path)
    job(built(0.1), 4)
    assert job(built(0.01), 5) == {4: (0.01, 0.5)}


def test_a_change_applies_to_the_checkpoint_of_a_rank_that_has_joined_with_equal_values(job, store, tmp_path):
    def dies(step, group):
        if step.position == 2:
            raise Killed

    harbour = Harbour(store, 2)

    def rank(number, **options):
        return train(Crew(harbour, number), tmp_path, built(0.1), [4], **options)

    together([partial(rank, 0, body=dies), partial(rank, 1)])
    assert job(built(0.01), 5) == {4: (0.01, 0.5)}


@pytest.mark.slow
def test_the_advice_after_a_divergence_leads_to_a_trained_model(job, tmp_path):
    with pytest.raises(NoProgressError, match=r"Lower the learning rate.*delete the newest ones"):
        job(built(1e12), 100)
    while True:  # skipped updates have not pushed out the earlier checkpoints
        try:
            job(parts := built(0.1), 30)
            break
        except NoProgressError:
            for position in positions(tmp_path)[-2:]:
                (tmp_path / f"position-{position:09d}.pt").unlink()
    assert parts[0].weight.isfinite().all() and parts[1].param_groups[0]["lr"] == 0.1
