"""A resume names what it changes or drops, and is then not called exact."""

import os
import shutil
import signal
import time
from collections import deque
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from coxless.errors import CoxlessError
from coxless.savepoints.rank.resumes.copies import Location, is_of_original
from tests.impl.savepoints.rank.tracked.kit import Keeper, calm, disturbed

pytestmark = pytest.mark.usefixtures("warned")


@pytest.mark.slow
def test_a_script_that_only_times_its_epochs_decays_its_rate_once(launch, verdicts, warned):
    def epoch():
        start = time.time()
        return 1.0, time.time() - start

    def script(track, fault, steps):
        start, decayed, rate = time.time(), False, 8
        for _ in track().range(steps):
            loss, _ = epoch()
            if loss < 4 and not decayed:
                rate, decayed = rate / 2, True
        return rate, time.time() - start

    assert [launch(script, steps=steps)[0] for steps in (1, 3)] == [4, 4]
    assert verdicts == ["exact"] and any("--reset decayed" in each for each in warned())


COUNTERS = {
    "old": ("state, NAME = track(), 0", "NAME += 1"),
    "state.old": ("state = track(NAME=0)", "state.NAME += 1"),
    "meter.old": ("state, meter = track(), SimpleNamespace(NAME=0)", "meter.NAME += 1"),
    "counts['old']": ("state, counts = track(), {'NAME': 0}", "counts['NAME'] += 1"),
    "olds": ("state, NAMEs = track(), []", "NAMEs.append(1)"),
    "old_buffer": ("state = track(m := torch.nn.ReLU()); m.register_buffer('NAME_buffer', torch.zeros(1))", "pass"),
    "object.old": ("state = track(meter := Keeper(NAME=0))", "meter.NAME += 1"),
    "old_rng": ("state = track(NAME_rng=torch.Generator())", "pass"),
}


def script_of(set_up, step, name):
    source = f"def script(track, fault, steps):\n {set_up}\n for _ in state.range(steps):\n  {step}"
    exec(
        source.replace("NAME", name),
        namespace := {"Keeper": Keeper, "SimpleNamespace": SimpleNamespace, "torch": torch, "__name__": "train"},
    )
    return namespace["script"]


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize("name", COUNTERS)
@pytest.mark.usefixtures("inexact")
def test_renamed_state_is_a_difference_that_names_it_once(launch, verdicts, name):
    for steps, spelling in enumerate(("old", "new", "new"), 2):
        launch(script_of(*COUNTERS[name], spelling), steps=steps)
    assert f"the savepoint has `{name}" in verdicts[0] and "--reset" in verdicts[0]
    assert verdicts[1:] == ["exact"]


@pytest.mark.slow
def test_reset_gives_up_renamed_state(launch, verdicts, warned, monkeypatch):
    launch(script_of(*COUNTERS["old"], "old"), steps=2)
    monkeypatch.setenv("COXLESS_RESET", "old")
    launch(script_of(*COUNTERS["old"], "new"), steps=4)
    assert (verdicts, warned()) == (["amended"], [])


@pytest.mark.slow
def test_a_renamed_temporary_and_what_the_loop_adds_need_no_place(launch, verdicts):
    step = "with torch.no_grad(): NAME = 1\n  state.late = meter.late = NAME"
    for steps, name in enumerate(("old", "new"), 2):
        launch(script_of("state, meter = track(), SimpleNamespace()", step, name), steps=steps)
    assert verdicts == ["exact"]


@pytest.mark.slow
def test_a_resume_without_what_a_signal_handler_has_assigned_is_amended(launch, verdicts):
    def script(track, fault, steps):
        requests = SimpleNamespace(stop=False)
        signal.signal(signal.SIGUSR1, lambda *_: setattr(requests, "stop", True))
        for step in track().range(steps):
            if not (step or requests.stop):
                signal.raise_signal(signal.SIGUSR1)
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)
        return requests.stop

    assert ([launch(script, steps=steps) for steps in (1, 3)], verdicts) == ([True, False], ["amended"])


def launch_in(root, script, name, steps):
    disturbed(script, root / name, steps, fault=calm, checkpoint=root / name / "state", max_attempts=1)


def rotating(track, fault, output, epochs):
    """Keeps its last file in five ways, and deletes in the head of an epoch."""
    state = track(recent=[], keeper=(keeper := Keeper(paths=[])))
    queue, best, last = deque(), SimpleNamespace(path=None), None
    state.local("queue", "best", "last")  # explicit state lets them begin anew
    for epoch in state.range(epochs):
        for path in filter(None, [*state.recent, *keeper.paths, *queue, best.path, last]):
            Path(path).unlink(missing_ok=True)
        best.path = last = str(output / f"{epoch}.pt")
        state.recent, keeper.paths = [last], [last]
        queue.append(Path(last))
        Path(last).touch()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "variables"),
    [("inferred", {"queue", "best.path", "last"}), pytest.param("explicit", set(), marks=pytest.mark.long)],
)
def test_a_copied_run_is_refused_until_it_drops_the_originals_paths(
    tmp_path, monkeypatch, verdicts, warned, mode, variables
):
    launch = partial(launch_in, tmp_path, rotating)
    monkeypatch.setenv("COXLESS_STATE", mode)
    launch("first", 2)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    with pytest.raises(CoxlessError, match="is a copy of") as refusal:
        launch("copy", 4)
    names = [each.split()[0].rstrip(".") for each in str(refusal.value).split("--reset ")[1:]]
    assert set(names) == {"state.recent", "keeper.paths", *variables}
    monkeypatch.setenv("COXLESS_RESET", ";".join(names))
    launch("copy", 4)
    files = sorted(str(each.relative_to(tmp_path)) for each in tmp_path.glob("*/*.pt"))
    assert (files, verdicts) == (["copy/1.pt", "copy/3.pt", "first/1.pt"], ["amended"])
    assert not any("no effect" in each for each in warned())


@pytest.mark.parametrize(
    ("text", "old", "directories", "is_foreign"),
    [
        ("a/1.pt", "a/state", "..", True),
        ("a/not yet.pt", "a/state", "..", True),
        ("out/1.pt", "a/state", "..", True),
        ("../a/1.pt", "a/state", "ab", True),
        ("./1.pt", "a/state", "ab", False),
        ("b/1.pt", "a/state", "..", False),
        ("a/input.csv", "a/state", "..", False),
        ("train/loss", "a/state", "..", False),
        ("out/1.pt", "moved/state", "..", False),
    ],
)
def test_only_an_output_of_the_original_counts(tmp_path, text, old, directories, is_foreign):
    for file in map(tmp_path.joinpath, ("a/state/x", "b/state/x", "a/1.pt", "b/1.pt", "out/1.pt", "a/input.csv")):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    os.utime(tmp_path / "a/input.csv", (0, 0))
    places = zip((old, "b/state"), directories, strict=True)
    then, now = (Location(str(tmp_path / folder), str(tmp_path / directory), 1e9) for folder, directory in places)
    assert is_of_original(text, then, now) == is_foreign


def fit_with_lightning(track, fault, output, steps):
    from lightning.pytorch import LightningModule

    from coxless.integrations.lightning import Trainer

    class Model(LightningModule):
        def training_step(self, batch, _):
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    model = Model()
    model.layer = torch.nn.Linear(1, 1)
    Trainer(default_root_dir=output, max_epochs=steps, accelerator="cpu").fit(model, DataLoader(torch.ones(1, 1)))


def train_with_transformers(track, fault, output, steps):
    from transformers import TrainingArguments

    from coxless.integrations.transformers import Trainer

    class Model(torch.nn.Linear):
        def forward(self, x, labels):
            return {"loss": super().forward(x).sum()}

    best = {"eval_strategy": "epoch", "save_strategy": "epoch", "metric_for_best_model": "loss", "save_total_limit": 1}
    arguments, rows = TrainingArguments(str(output), max_steps=steps, use_cpu=True, **best), [{"x": [1.0], "labels": 0}]
    Trainer(Model(1, 1), arguments, train_dataset=rows, eval_dataset=rows).train()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("mode", ["inferred", "explicit"])
@pytest.mark.parametrize("script", [fit_with_lightning, train_with_transformers])
def test_the_copy_of_a_trainers_run_is_refused_and_the_original_goes_on(tmp_path, monkeypatch, verdicts, script, mode):
    def files():
        return {each: each.stat().st_mtime_ns for each in (tmp_path / "first").rglob("*")}

    launch = partial(launch_in, tmp_path, script)
    monkeypatch.setenv("COXLESS_STATE", mode)
    launch("first", 2)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    before = files()
    with pytest.raises(CoxlessError, match="the Trainer holds the path"):
        launch("copy", 4)
    assert files() == before
    launch("first", 4)
    assert verdicts == ["exact" if script is fit_with_lightning else "amended"]  # `max_steps` is saved state
