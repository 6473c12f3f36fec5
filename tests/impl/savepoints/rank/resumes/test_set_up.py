"""The set-up runs again: with changed settings and with its own files."""

import os
import signal
import stat
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.optim import lr_scheduler

import coxless
from coxless._internal.state.hyperparameters import listed, merged
from coxless.savepoints.rank.resumes.files import atomic_saves
from tests.impl.savepoints.rank.resumes.tables import rows
from tests.impl.savepoints.rank.tracked.kit import _visits, calm, disturbed, network, outcome, seed, untracked, update

pytestmark = pytest.mark.usefixtures("warned")


def scheduled(track, fault, steps, lr, decay, change_at=None):
    """change_at: the reference makes the user's change by hand."""
    seed()
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9, weight_decay=decay)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 2 if step < 2 else 0.5 ** (step - 2))
    rates = []
    for step in track(model, optimizer, scheduler).range(steps):
        if step == change_at:
            scheduler.base_lrs = [lr / 4]
            optimizer.param_groups[0] |= {"lr": optimizer.param_groups[0]["lr"] / 4, "weight_decay": 0.5}
        update(model, optimizer, (torch.randn(4, 4), torch.randn(4, 1)))
        rates.append(optimizer.param_groups[0]["lr"])
        scheduler.step()
        fault(step)
    return outcome(model, rates=rates)


@pytest.mark.slow
def test_hyperparameters_that_the_user_changes_apply_from_the_checkpoint_on(tmp_path, warned):
    disturbed(scheduled, 4, 0.125, 0.0, checkpoint=tmp_path)
    resumed = disturbed(scheduled, 7, 0.125 / 4, 0.5, checkpoint=tmp_path)
    assert resumed == scheduled(untracked, calm, 7, 0.125, 0.0, change_at=4)
    assert rows(warned()) == {
        "optimizer.param_groups[0].lr": ["0.125", "0.125", "0.03125", "applies"],
        "optimizer.param_groups[0].weight_decay": ["0", "0", "0.5", "applies"],
        "lr": ["0.125", "0.125", "0.03125", "applies"],
    }
    assert len(warned()) == 1


@pytest.mark.usefixtures("inexact")
def test_a_restart_keeps_the_hyperparameters_of_the_first_start_and_says_so(warned, verdicts):
    def script(track, fault):
        return scheduled(track, lambda step: step == 3 and fault(), 6, 0.125 / (1 + next(_visits("entries"))), 0.0)

    assert disturbed(script) == scheduled(untracked, calm, 6, 0.125, 0.0)
    assert rows(warned()) == {"optimizer.param_groups[0].lr": ["0.125", "0.125", "0.0625", "NOT APPLIED"]}
    assert "since this is a restart" in warned()[0]
    assert verdicts[0].startswith("the training goes on with the old values of `optimizer.param_groups[0].lr`")


class Decay:
    def __init__(self, steps):
        self.steps = steps

    def __call__(self, step):
        return 1 - step / self.steps


SCHEDULES = {
    "object": lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, Decay(steps)),
    "restarts": lambda optimizer, steps: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, steps // 2 - 1, 2),
    "chain": lambda optimizer, steps: lr_scheduler.ChainedScheduler(
        [SCHEDULES["linear"](optimizer, steps), lr_scheduler.ExponentialLR(optimizer, 0.5)]
    ),
    "rising chain": lambda optimizer, steps: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(optimizer, 0.1, 1.0, steps), lr_scheduler.MultiplicativeLR(optimizer, lambda _: 0.5)]
    ),
    "warm-up and restarts": lambda optimizer, steps: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer, 0.1, 1.0, 2), SCHEDULES["restarts"](optimizer, steps)], [2]
    ),
    "cosine": lambda optimizer, steps: lr_scheduler.CosineAnnealingLR(optimizer, steps),
    "polynomial": lambda optimizer, steps: lr_scheduler.PolynomialLR(optimizer, steps, 2.0),
    "linear": lambda optimizer, steps: lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps),
    "milestones": lambda optimizer, steps: lr_scheduler.MultiStepLR(optimizer, [steps // 2, steps - 1]),
    "function": lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps),
    "steps": lambda optimizer, steps: lr_scheduler.StepLR(optimizer, steps - 2),
    "longer warm-up": lambda optimizer, steps: lr_scheduler.SequentialLR(
        optimizer,
        [lr_scheduler.LinearLR(optimizer, 0.1, 1.0, steps - 2), SCHEDULES["cosine"](optimizer, 2)],
        [steps - 2],
    ),
    "warm-up": lambda optimizer, steps: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer, 0.1, 1.0, 2), SCHEDULES["cosine"](optimizer, steps - 2)], [2]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", SCHEDULES)
def test_a_schedule_that_has_ended_at_0_and_is_made_longer_goes_on_as_the_longer_one(tmp_path, kind):
    def script(track, fault, steps, lr):
        optimizer, rates = torch.optim.SGD(network().parameters(), lr=lr), []
        scheduler = SCHEDULES[kind](optimizer, steps)
        for _ in track(optimizer, scheduler).range(steps):
            rates.append(scheduler.get_last_lr()[0])
            optimizer.step()
            scheduler.step()
        return rates

    disturbed(script, 4, 0.1, checkpoint=tmp_path)
    assert disturbed(script, 8, 0.05, checkpoint=tmp_path)[4:] == pytest.approx(script(untracked, calm, 8, 0.05)[4:])


def prepared(scheduler):
    module = pytest.importorskip("accelerate.scheduler", reason="accelerate is not installed")
    return module.AcceleratedScheduler(scheduler, scheduler.optimizer, step_with_optimizer=False)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "wrap"), [("cosine", None), ("cosine", prepared), ("function", prepared)])
def test_each_optimizer_follows_its_own_schedule_although_all_have_saved_the_same_rate(launch, verdicts, kind, wrap):
    def script(track, fault, steps, settings):
        optimizers, rates = [torch.optim.SGD(network().parameters(), lr=lr) for lr, _ in settings], []
        schedulers = [SCHEDULES[kind](each, length) for each, (_, length) in zip(optimizers, settings, strict=True)]
        schedulers = [*map(wrap, schedulers)] if wrap else schedulers
        for _ in track(optimizers, schedulers).range(steps):
            for optimizer, scheduler in zip(optimizers, schedulers, strict=True):
                rates += optimizer.param_groups[0]["lr"], *scheduler.get_last_lr()
                optimizer.step()
                scheduler.step()
        return rates[-16:]

    edited = [(0.1, 8), (0.1, 16), (0.2, 8), (0.1, 32)]
    launch(script, steps=4, settings=[(0.1, 8)] * 4)
    for steps in (6, 7):
        assert launch(script, steps=steps, settings=edited) == pytest.approx(script(untracked, calm, steps, edited))
    assert verdicts == ["amended", "exact"]


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_values_that_both_the_user_and_the_loop_change_are_named_with_the_way_to_apply_them(tmp_path, warned):
    def script(track, fault, rate, factor):
        state = track(noise=rate)
        for _ in state.range(2):
            state.noise /= factor
            rate /= factor
        return state.noise, rate

    assert [disturbed(script, *each, checkpoint=tmp_path) for each in ((1.0, 2), (8.0, 3))] == [(0.25, 0.25)] * 2
    conflict = ["1", "0.25", "8", "NOT APPLIED"]
    assert rows(warned()) == {"state.noise": conflict, "rate": conflict, "factor": ["2", "2", "3", "applies"]}
    assert "assign it within the training loop" in warned()[0]


def test_a_merge_keeps_what_both_have_changed_and_all_if_the_script_has_loaded_a_state():
    def state(momentum, milestones, epoch):
        scheduler = {"milestones": Counter(milestones), "last_epoch": epoch}
        return {"groups": {"sgd": [{"lr": 1.0, "momentum": momentum}]}, "schedulers": {"steps": scheduler}}

    result, changes = merged(state(0.9, [5], 0), state(0.8, [5], 3), state(0.7, [5, 9], 0), {"sgd": ["steps"]})
    assert result == state(0.8, [5, 9], 3)
    assert listed([each for each in changes if not each.applies]) == "`sgd.param_groups[0].momentum` (was 0.9, is 0.7)"
    assert merged(state(0.9, [5], 0), state(0.9, [5], 3), state(0.7, [5, 9], 2), {})[0] == state(0.9, [5], 3)


def with_a_folder(track, fault, root, dated):
    job = coxless.job_info()
    folder = root / (f"run{next(_visits('entries'))}" if dated else job.name)
    folder.mkdir(exist_ok=job.restarted)
    fault("set-up")
    for step in track().range(3):
        (folder / f"step{step}").write_text(f"{job.restarted} {job.resuming}")
        if step == 1:
            fault(step)
    return {each.name: each.read_text() for each in folder.iterdir()}


@pytest.mark.long
def test_the_name_of_a_job_stays_through_restarts_and_checkpoints(tmp_path, warned):
    files = {"step0": "True False", "step1": "True True", "step2": "True True"}
    for _ in range(2):
        assert disturbed(with_a_folder, tmp_path, False, checkpoint=tmp_path / "checkpoints") == files
    assert len(list(tmp_path.iterdir())) == 2
    assert len(warned()) == 1 and warned()[0].startswith("The checkpoint holds a finished training")
    assert disturbed(with_a_folder, tmp_path, False, fault=calm)["step0"] == "False False"


def test_a_folder_that_has_another_name_after_a_restart_is_named(tmp_path, warned):
    disturbed(with_a_folder, tmp_path, True)
    assert warned()[0].startswith(f"`folder` is '{tmp_path}/run2' in this start, and was '{tmp_path}/run1' before.")


@pytest.mark.slow
def test_the_newest_checkpoint_that_the_set_up_finds_is_no_other_folder(tmp_path, warned):
    def script(track, fault):
        last = str(max(tmp_path.iterdir()))
        for step in track().range(1, 4):
            (folder := tmp_path / f"checkpoint-{step}").mkdir(exist_ok=True)
            os.utime(folder, (0, folder.stat().st_mtime - 1))  # a real restart takes longer than a tick of this clock
            if step == 2:
                fault(step)
        return last

    (tmp_path / "checkpoint-0").mkdir()
    assert disturbed(script).endswith("checkpoint-2") and not warned()


@pytest.mark.parametrize("asks", [False, True])
def test_a_log_that_the_set_up_empties_again_is_named(tmp_path, warned, asks):
    def script(track, fault):
        log = tmp_path / "log"
        if not (asks and coxless.job_info().restarted):
            log.write_text("")
        for step in track().range(3):
            if step == 2:
                fault()
            log.write_text(f"{log.read_text()}{step}")
        return log.read_text()

    assert disturbed(script) == ("012" if asks else "2")
    assert [each.partition(",")[0] for each in warned()] == ([] if asks else ["The set-up has cut `log`"])


def test_without_a_launcher_the_job_has_the_name_of_torchruns_run(monkeypatch):
    monkeypatch.delenv("COXLESS_RUN_ID")
    assert coxless.job_info() == (coxless.job_info().name, False, False)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "sweep/7")
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "2")
    assert coxless.job_info() == ("sweep_7", True, False)


KILLED_IN_A_SAVE = """
import os, signal, sys, torch
from torch import save
from coxless.savepoints.rank.resumes.files import atomic_saves

class Fatal:
    def __reduce__(self):
        os.kill(os.getpid(), signal.SIGKILL)

with atomic_saves():
    save([torch.ones(3), Fatal()], sys.argv[1])
"""


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_a_kill_within_torch_save_leaves_the_old_file(tmp_path):
    torch.save(1, file := tmp_path / "last.pt")
    assert subprocess.Popen([sys.executable, "-c", KILLED_IN_A_SAVE, str(file)]).wait() == -signal.SIGKILL
    assert torch.load(file) == 1
    assert {each.name for each in tmp_path.iterdir()} <= {"last.pt", ".last.pt.rank0.part"}


@pytest.mark.parametrize("has_unnamed_files", [True, False])
@pytest.mark.parametrize("name", ["best.pt", "größe.pt"])
def test_an_atomic_save_writes_torchs_bytes_through_a_link_and_keeps_the_mode(
    tmp_path, monkeypatch, has_unnamed_files, name
):
    if not has_unnamed_files:
        monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)
    link, file = tmp_path / name, tmp_path / "target"
    link.symlink_to(file)
    torch.save("text", link)
    expected = file.read_bytes()
    file.write_text("old")
    file.chmod(0o640)
    with atomic_saves():
        with pytest.raises(Exception, match=r"pickle|local object"):
            torch.save(lambda: None, link)
        assert file.read_text() == "old"
        torch.save("text", link)
        torch.save("text", os.devnull)
        with pytest.raises(RuntimeError, match="does not exist"):
            torch.save("text", tmp_path / "missing" / "best.pt")
    assert (file.read_bytes()[:200], stat.S_IMODE(file.stat().st_mode)) == (expected[:200], 0o640)
    assert torch.load(link) == "text" and link.is_symlink() and Path(os.devnull).is_char_device()
    assert sorted(tmp_path.iterdir()) == sorted([link, file])
