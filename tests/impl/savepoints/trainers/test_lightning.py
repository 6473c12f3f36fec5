"""What is special to Lightning's Trainer. With faults it gives the results and the files of the stock one."""

import copy
import inspect
import os
import pickle
import re
import signal
import subprocess
import sys
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

L = pytest.importorskip("lightning", reason="lightning is not installed")

from lightning.pytorch.plugins.environments import SLURMEnvironment  # noqa: E402
from lightning.pytorch.plugins.io import AsyncCheckpointIO  # noqa: E402
from lightning.pytorch.strategies import FSDPStrategy  # noqa: E402

from coxless.integrations.lightning import Trainer  # noqa: E402
from coxless.savepoints.messages import ADDRESS  # noqa: E402
from coxless.savepoints.rank import session  # noqa: E402
from coxless.savepoints.trainers.lightning import cluster, packages, protect, protection  # noqa: E402
from coxless.savepoints.trainers.lightning.arguments import Arguments  # noqa: E402
from coxless.savepoints.trainers.lightning.outputs import Outputs  # noqa: E402
from coxless_traces.testkit import CrewFailed, kill_at  # noqa: E402
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed  # noqa: E402
from tests.impl.savepoints.trainers import lightning_scripts as scripts  # noqa: E402
from tests.impl.savepoints.trainers.lightning_scripts import BARE, PRELOAD  # noqa: E402

pytestmark = [pytest.mark.usefixtures("loopback"), pytest.mark.filterwarnings("ignore")]
processes = pytest.mark.processes


def kills(*places):
    """The ranks take turns, except that only rank 0 saves."""
    return [kill_at(f"place.{place}", 0 if "saved" in place else turn % 2) for turn, place in enumerate(places)]


@pytest.fixture
def compare(crew, torchrun, tmp_path):
    """Runs a training unmodified under torchrun, and with faults. Results and files have to be the same."""

    def run(case, *faults, way=scripts.ported, ranks=2, **options):
        (usual := tmp_path / "usual").mkdir(exist_ok=True)
        (faulty := tmp_path / "faulty").mkdir(exist_ok=True)
        wanted = torchrun(ranks, partial(scripts.unmodified, case, **options), cwd=usual, preload=PRELOAD)
        job = partial(way, case, **options)
        ended = crew(ranks, job, *faults, cwd=faulty, preload=PRELOAD, timeout=timedelta(minutes=4))
        scripts.assert_same(ended.results, wanted.results)
        scripts.assert_same(scripts.left_in(faulty), scripts.left_in(usual), "files")
        assert "differs" not in [each["result"] for each in ended.events if each["event"] == "resume_checked"]
        return ended

    return run


def resumed(ended):
    return [each["position"] for each in ended.events if each["event"] == "savepoint_resumed"]


@processes
def test_kills_of_the_stock_trainer_in_set_up_validation_saving_and_testing_change_nothing(compare, capsys):
    faults = kills("validate@0", "saved@2", "validate@4", "test@0")
    ended = compare(scripts.by_epochs, *faults, way=scripts.protected)
    assert (ended.results[0]["place"], ended.results[0]["best"]) == ([3, 6], "epoch=2-step=6.ckpt")
    assert resumed(ended)[-3:] == [1, 3, 6]
    assert not re.findall(r"^\[rank .*", capsys.readouterr().out, re.MULTILINE), "it gets no warning"


@processes
@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "places", "steps"),
    [
        (
            scripts.by_steps,
            ["train@0", "train@2", "validate@3", "train@4", "train@5", "validate@7"],
            [0, 2, 2, 4, 5, 6],
        ),
        (scripts.with_a_teacher, ["train@0", "train@1", "train@2", "train@3", "train@5"], [0, 1, 2, 3, 5]),
        (scripts.averaged, ["train@2", "validate@3", "train@4", "validate@6"], [2, 2, 4, 5]),
        (scripts.manual, ["toggled@1", "toggled@2"], [1, 2]),
        (scripts.scheduled, ["train@2", "train@5"], [2, 5]),
        (scripts.partitioned, ["train@4", "train@8"], [4, 8]),
        (scripts.sharded, ["train@2", "validate@6"], [2, 5]),
        (scripts.tuned_and_averaged, ["train@5", "train@10"], [5, 6]),
        (scripts.in_a_group, ["train@4"], [3]),
        (scripts.in_folds, ["train@4", "train@7", "train@12"], [7, 10, 15]),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_kills_change_nothing(compare, case, places, steps, request):
    if case is scripts.scheduled:  # DDP does not average what is unfrozen later, so the replicas differ
        request.getfixturevalue("inexact")
    ended = compare(case, *kills(*places))
    assert resumed(ended) == steps


@processes
@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "steps"),
    [(scripts.with_random_validation, [5, 11]), (scripts.endless, [0, 5]), (scripts.after_a_tuner, [3])],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_kills_of_a_single_process_change_nothing(compare, case, steps):
    faults = [kill_at(f"place.train@{step}", 0) for step in steps]
    assert resumed(compare(case, *faults, way=scripts.protected, ranks=1)) == steps


@processes
@pytest.mark.long
def test_a_savepoint_follows_each_checkpoint_even_if_none_is_due(compare, monkeypatch):
    monkeypatch.setenv("COXLESS_SAVEPOINT_EVERY", "1000")
    assert resumed(compare(scripts.by_epochs, *kills("saved@2", "train@3", "saved@6"))) == [0, 2, 4]


@processes
@pytest.mark.long
def test_ckpt_path_counts_only_at_the_first_start(compare, torchrun, tmp_path):
    torchrun(2, partial(scripts.unmodified, scripts.by_steps, max_steps=2), cwd=tmp_path, preload=PRELOAD)
    path = tmp_path / "steps" / "epoch=0-step=2.ckpt"
    compare(scripts.by_steps, *kills("train@2", "train@3", "train@5"), ckpt_path=path)


@processes
@pytest.mark.long
def test_the_last_checkpoint_may_be_overwritten_before_a_fault(compare, torchrun, tmp_path):
    for folder in (tmp_path / "usual", tmp_path / "faulty"):  # a checkpoint names its folder
        folder.mkdir()
        torchrun(2, partial(scripts.unmodified, scripts.from_the_last, max_epochs=1), cwd=folder, preload=PRELOAD)
    ended = compare(scripts.from_the_last, *kills("train@4", "train@7"))
    assert resumed(ended) == [1, 4]


@processes
@pytest.mark.long
def test_sigterm_to_one_rank_repeats_no_step(compare):
    assert resumed(compare(scripts.terminated)) == [2]


@pytest.fixture
def later_job(crew, tmp_path, monkeypatch):
    """A job fails for good in its second epoch, and another goes on from its checkpoint."""
    monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path / "saved"))
    (folder := tmp_path / "resumed").mkdir()

    def run(ranks, job, later_ranks, **changed):
        with pytest.raises(CrewFailed, match="no restart left"):
            crew(ranks, job, *kills("train@6"), restart=False, cwd=folder, preload=PRELOAD)
        return crew(later_ranks, partial(job, **changed), cwd=folder, preload=PRELOAD)

    return run


@pytest.mark.long
@processes
def test_fewer_ranks_keep_the_global_batch_the_schedule_and_the_metrics(later_job, torchrun, tmp_path):
    (usual := tmp_path / "usual").mkdir()
    wanted = torchrun(3, partial(scripts.unmodified, scripts.without_chance), cwd=usual, preload=PRELOAD).results[0]
    found = later_job(3, partial(scripts.ported, scripts.without_chance), 2).results[0]
    assert (found["size"], found["place"], found["best"]) == (2, wanted["place"], wanted["best"])
    torch.testing.assert_close(found["weights"], wanted["weights"])
    assert found["means"] == pytest.approx(wanted["means"], abs=1e-6)
    assert found["metrics"]["val_loss"] == pytest.approx(wanted["metrics"]["val_loss"], abs=1e-6)
    assert scripts.left_in(tmp_path / "resumed").keys() == scripts.left_in(usual).keys()


@processes
@pytest.mark.long
@pytest.mark.parametrize(("ranks", "later", "divides"), [(1, 2, False), (2, 1, True)])
def test_other_ranks_keep_the_batches_of_loaders_that_grow_and_take_a_new_patience(
    later_job, torchrun, tmp_path, ranks, later, divides
):
    usual = partial(scripts.unmodified, scripts.growing, divides=divides, devices=ranks, patience=3)
    wanted = torchrun(ranks, usual, cwd=tmp_path, preload=PRELOAD).results[0]
    job = partial(scripts.protected, scripts.growing, divides=divides, patience=9)
    found = later_job(ranks, job, later, patience=3).results[0]
    assert found["place"] == wanted["place"]
    torch.testing.assert_close(found["weights"], wanted["weights"])


@processes
@pytest.mark.long
def test_devices_that_disagree_with_the_launcher_end_the_job_with_both_numbers(crew, tmp_path):
    with pytest.raises(CrewFailed, match="devices times num_nodes is 3, and the job has 2 ranks"):
        crew(2, partial(scripts.ported, scripts.without_chance), cwd=tmp_path, preload=PRELOAD, restart=False)


CLI = """
import os
import pytorch_lightning as pl, torch
from pytorch_lightning.cli import LightningCLI

class Line(pl.LightningModule):
    def __init__(self, width: int = 2):
        super().__init__()
        self.save_hyperparameters()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Dropout(0.2), torch.nn.Linear(width, 1))

    def training_step(self, x, number):
        if self.global_step == 5 and "KILL" in os.environ and not os.path.exists("../killed"):
            open("../killed", "x").close()
            os.kill(os.getpid(), 9)
        self.log("loss", loss := (self.net(x) - x[:, :1]).square().mean())
        return loss

    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.randn(16, 4), 4, shuffle=True)

LightningCLI(Line)
"""
FLAGS = (
    "fit --seed_everything=0 --model.width=3 --optimizer=Adam --trainer.max_epochs=2 --trainer.accelerator=cpu "
    "--trainer.log_every_n_steps=1 --trainer.logger=CSVLogger --trainer.logger.save_dir=logs"
)


@processes
@pytest.mark.long
def test_an_unmodified_lightning_cli_leaves_the_same_files_after_a_kill_and_gets_no_warning(tmp_path):
    pytest.importorskip("jsonargparse", reason="jsonargparse is not installed")
    (tmp_path / "train.py").write_text(CLI)

    def run(name, *launcher, **variables):
        (tmp_path / name).mkdir()
        command, environment = [sys.executable, *launcher, "../train.py", *FLAGS.split()], os.environ | variables
        done = subprocess.run(
            command, cwd=tmp_path / name, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    run("usual", OMP_NUM_THREADS="1")
    log = run("faulty", "-mcoxless", "run", "--ranks=1", "--savepoints", OMP_NUM_THREADS="1", KILL="1")
    assert "all ranks have resumed at step" in log
    assert not re.search(
        "savepoint|coxless|fault", "".join(re.findall(r"^\[rank 0\].*", log.replace(str(tmp_path), ""), re.M))
    )
    scripts.assert_same(scripts.left_in(tmp_path / "faulty"), files := scripts.left_in(tmp_path / "usual"), "files")
    assert "logs/lightning_logs/version_0/config.yaml" in files


@processes
@pytest.mark.long
def test_the_script_of_the_manual_survives_a_kill_and_leaves_one_best_model(crew, tmp_path):
    manual = (Path(__file__).parents[4] / "docs/frameworks.md").read_text()
    (shown,) = re.findall(r"### Lightning\n.*?```python\n(.*?)```", manual, re.DOTALL)
    (script := tmp_path / "train.py").write_text(shown)
    text = script.read_text().replace(
        "        return self.loss(batch)", "        reached('train', self.global_step)\n        return self.loss(batch)"
    )
    script.write_text(f"from coxless_traces.testkit import reached\n{text}")
    ended = crew(2, str(script), *kills("train@6"), cwd=tmp_path, preload=PRELOAD)
    assert [path.name for path in tmp_path.glob("lightning_logs/*/checkpoints/*")] == ["epoch=2-step=12.ckpt"]
    assert "val_loss" in ended.output[0]


# --- In this process


@pytest.fixture
def alone(tmp_path, monkeypatch):
    """Lightning writes into the folder and the environment."""
    monkeypatch.chdir(tmp_path)
    session._said.clear()
    before = dict(os.environ)
    with torch.random.fork_rng():
        yield
    os.environ.clear()
    os.environ.update(before)


def trained(trainer, model):
    torch.manual_seed(0)
    trainer.fit(model.apply(lambda each: getattr(each, "reset_parameters", list)()), scripts.loaders(8)[0])
    return [each.tolist() for each in model.parameters()]


def line_of(package):
    class Line(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(4, 1)

        def training_step(self, batch, batch_idx):
            return self.net(batch[0]).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    return Line()


@pytest.mark.slow
def test_without_a_launcher_it_trains_as_lightning_does_and_says_once_that_it_is_not_protected(alone, caplog):
    wanted = trained(L.Trainer(max_epochs=1, **BARE), line_of(L))
    assert [trained(Trainer(max_epochs=1, **BARE), line_of(L)) for _ in range(2)] == [wanted, wanted]
    assert caplog.text.count("This training is not protected") == 1


@pytest.mark.slow
def test_a_subclass_trains_the_modules_and_callbacks_of_pytorch_lightning(alone, caplog):
    other = pytest.importorskip("pytorch_lightning", reason="pytorch_lightning is not installed")

    class Own(Trainer):
        pass

    wanted = trained(L.Trainer(max_epochs=1, **BARE), line_of(L))
    told = Own(max_epochs=1, callbacks=[other.callbacks.Timer()], **BARE)
    assert trained(told, line_of(other)) == wanted
    assert "constructed again" not in caplog.text
    untold = Own(max_epochs=1, **BARE)
    assert trained(untold, line_of(other)) == wanted
    assert "constructed again from its arguments, for a module of pytorch_lightning" in caplog.text
    assert all(isinstance(each, Own) and isinstance(each, other.Trainer) for each in (told, untold))


def test_a_checkpoint_stays_until_a_savepoint_that_does_not_name_it_is_committed(tmp_path):
    client, removed = SimpleNamespace(rank=1, tick=4, committed=lambda: 4, record=SimpleNamespace(name="job")), []
    trainer = Trainer(default_root_dir=tmp_path, logger=False)
    running = SimpleNamespace(client=client, warn=pytest.fail, at_end=None, trainings=["#1"])
    outputs = Outputs(trainer, running, 0, None, fits=0, cuts=False)
    outputs._remove = removed.append
    for new, old in [("second", "first"), ("third", "second")]:
        outputs._save(lambda *_: None, {}, new)
        outputs._remove_later(old)
    outputs.state_dict()  # its round fails
    outputs.remove_obsolete()
    assert removed == ["second"]
    client.committed = lambda: 5
    outputs.remove_obsolete()
    assert removed == ["second", "first"]


def test_an_argument_that_a_state_dict_holds_applies_unless_the_training_has_changed_it():
    class Data(L.LightningDataModule):
        def __init__(self, batch_size):
            super().__init__()
            self.batch_size = batch_size

        def state_dict(self):
            return {"batch_size": self.batch_size}

        def load_state_dict(self, state):
            vars(self).update(state)

    def start(batch_size, monitor, earlier=None):
        trainer = Trainer(callbacks=[L.pytorch.callbacks.EarlyStopping(monitor)], **BARE)
        trainer.datamodule = Data(batch_size)
        return Arguments(trainer, earlier, lambda text, *values: told.append(text % values))

    told = []
    later = start(8, "accuracy", start(4, "loss").given)
    for saved, result in ((4, 8), (6, 6)):
        state, changes = later.merged("datamodule", {"batch_size": saved}, applies=True)
        assert (state, changes) == ({"batch_size": result}, [("`Data.batch_size`", 4, 8, saved == 4, saved)])
    assert not later.is_same_kind("callbacks[0]")
    assert re.search("'loss'.*'accuracy'", "".join(told))


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("requeues", [True, False])
def test_slurms_warning_saves_and_requeues_unless_the_script_forbids_it(alone, monkeypatch, tmp_path, requeues):
    class Warned(L.Callback):
        def on_train_epoch_end(self, *_):
            if signal.getsignal(signal.SIGUSR1) is not signal.SIG_DFL:
                signal.raise_signal(signal.SIGUSR1)

    def script(*_):
        plugins = None if requeues else SLURMEnvironment(auto_requeue=False)
        trained(Trainer(max_epochs=1, callbacks=[Warned()], plugins=plugins, **BARE), line_of(L))

    commands = []
    monkeypatch.setattr("lightning.pytorch.trainer.connectors.signal_connector.call", commands.append)
    os.environ.update(SLURM_JOB_ID="77", SLURM_NTASKS="1", SLURM_JOB_NAME="train")
    disturbed(script, fault=calm)
    assert commands == [["scontrol", "requeue", "77"]] * requeues
    assert (tmp_path / "hpc_ckpt_1.ckpt").exists() == requeues
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL


def edited_fit(_track, _fault, patience=9, deadline=99, fails_at=None, batch_size=4, kind=Trainer):
    class Events(L.Callback):
        def on_train_batch_start(self, trainer, module, *_):
            module.log("score", 1.0)
            if trainer.global_step == fails_at:
                raise MemoryError

        def on_train_epoch_end(self, trainer, _):
            trainer.should_stop |= trainer.current_epoch == deadline

    torch.manual_seed(0)
    model, callbacks = line_of(L), [Events(), L.pytorch.callbacks.EarlyStopping("score", patience=patience)]
    trainer = kind(max_epochs=5, accumulate_grad_batches=4 // batch_size, callbacks=callbacks, **BARE)
    trainer.fit(model, torch.utils.data.DataLoader(scripts.Points(12, 0), batch_size, shuffle=True))
    return [trainer.global_step, *model.net.weight[0].tolist()]


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"patience": 1}, {"patience": 3}),
        ({"patience": 1}, {"patience": 1}),
        ({"deadline": 0}, {"deadline": 2}),
        ({"fails_at": 5}, {"batch_size": 2}),
        ({"fails_at": 4, "batch_size": 2}, {}),
    ],
    ids=str,
)
def test_a_second_launch_ends_as_if_the_edited_script_had_run_from_the_start(alone, tmp_path, first, second):
    launch = partial(
        disturbed, checkpoint=tmp_path / "saved", max_attempts=1, savepoint_every=first.get("fails_at", 99)
    )
    with suppress(MemoryError):
        launch(partial(edited_fit, **first))
    assert launch(partial(edited_fit, **second)) == pytest.approx(
        edited_fit(None, None, kind=L.Trainer, **second), abs=1e-6
    )


@pytest.mark.long
@pytest.mark.parametrize("interval", [None, timedelta(hours=1)], ids=["by epochs", "by time"])
def test_a_new_launch_names_the_timer_of_a_model_checkpoint_only_if_it_saves_by_time(alone, tmp_path, caplog, interval):
    def script(_track, _fault, epochs):
        saver = L.pytorch.callbacks.ModelCheckpoint(train_time_interval=interval)
        trained(Trainer(max_epochs=epochs, callbacks=[saver], logger=False, **scripts.QUIET), line_of(L))

    for epochs in (1, 2):
        disturbed(script, epochs, checkpoint=tmp_path / "saved", fault=calm)
    assert ("_last_time_checked" in caplog.text) == bool(interval)


class Plain(L.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Linear(1, 1)

    def training_step(self, batch, batch_idx):
        return self.net(batch).square().mean()

    validation_step = training_step

    def test_step(self, batch, batch_idx):
        self.log("mean", batch.mean())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Ones(L.LightningDataModule, torch.utils.data.Sampler):
    """It is its own sampler, and pickles itself with its Trainer when a pass begins, as for spawned workers."""

    def __iter__(self):
        assert pickle.loads(pickle.dumps(self)).trainer.global_step == self.trainer.global_step
        return iter(range(2))

    def __len__(self):
        return 2

    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.ones(2, 1), sampler=self)

    val_dataloader = train_dataloader


def batch_of(value):
    return torch.utils.data.DataLoader(torch.tensor([[value]]))


def pickles_its_trainer(kind):
    (trainer := kind(max_epochs=2, val_check_interval=1, **scripts.QUIET)).fit(Plain(), Ones())
    return trainer.global_step


def copies_its_trainer_for_each_fold(kind):
    template, weights = kind(max_epochs=2, **BARE), []
    for fold in (1.0, 2.0):
        copy.deepcopy(template).fit(model := Plain(), batch_of(fold))
        weights.append(model.net.weight.item())
    return weights


def runs_the_test_loop_within_fit(kind):
    class Tests(L.Callback):
        def on_train_end(self, trainer, module):
            self.results = trainer.test(module, batch_of(7.0), verbose=False)

    kind(max_epochs=1, callbacks=[tests := Tests()], **BARE).fit(Plain(), batch_of(1.0), batch_of(1.0))
    return tests.results


def cannot_write_to_its_root_folder(kind):
    class Elsewhere(L.pytorch.loggers.logger.DummyLogger):
        save_dir = kind.__module__

    Path("file").touch()
    trainer = kind(max_epochs=1, default_root_dir="file/root", logger=Elsewhere(), **scripts.QUIET)
    trainer.fit(Plain(), batch_of(1.0))
    return Path(trainer.checkpoint_callback.best_model_path).exists()


def has_a_callback_whose_state_is_none(kind):
    class Stateless(L.Callback):
        def __init__(self, every):
            self.every = every

        def state_dict(self):
            return None

    (trainer := kind(max_epochs=1, callbacks=[Stateless(1)], **BARE)).fit(Plain(), batch_of(1.0))
    return trainer.global_step


def gives_positional_arguments(kind):
    class Own(kind):
        def __init__(self, max_epochs, **named):
            super().__init__(max_epochs, **named)  # Lightning takes the names from this signature

        def _run(self, model, ckpt_path=None, weights_only=None):
            return super()._run(model, ckpt_path, weights_only)

    (trainer := Own(2, **BARE)).fit(Plain(), batch_of(1.0))
    return trainer.global_step


@pytest.mark.long
@pytest.mark.parametrize(
    "script",
    [
        pickles_its_trainer,
        copies_its_trainer_for_each_fold,
        runs_the_test_loop_within_fit,
        cannot_write_to_its_root_folder,
        has_a_callback_whose_state_is_none,
        gives_positional_arguments,
    ],
)
def test_a_script_that_runs_with_the_stock_trainer_runs_beside_the_patches(alone, script):
    wanted = script(L.Trainer)
    assert disturbed(lambda *_: script(Trainer), max_attempts=1) == wanted


@pytest.mark.long
def test_the_protected_stock_trainer_takes_positional_arguments_and_lightnings_variables(alone, monkeypatch):
    def script(*_):
        return gives_positional_arguments(L.Trainer), L.Trainer("cpu", logger=False).max_steps

    monkeypatch.setenv("PL_TRAINER_MAX_STEPS", "5")
    wanted = script()
    for name in ("__init__", "_run", "distributed_sampler_kwargs"):  # so that `protect` is undone
        monkeypatch.setattr(L.Trainer, name, vars(L.Trainer)[name])
    monkeypatch.setattr(protection, "_protected", set())
    protect("lightning.pytorch")
    assert disturbed(script, max_attempts=1) == wanted == (2, 5)


def test_the_signature_is_lightnings():
    assert inspect.signature(Trainer) == inspect.signature(L.Trainer)


def test_a_strategy_that_starts_processes_is_refused_under_the_launcher(alone, monkeypatch):
    monkeypatch.setenv(ADDRESS, "nobody/0")
    with pytest.raises(ValueError, match=r"'ddp_spawn', is not supported.*strategy='ddp'"):
        Trainer(strategy="ddp_spawn", **BARE)


def test_what_no_savepoint_would_hold_is_refused_with_the_way_out(alone):
    with pytest.raises(ValueError, match="AsyncCheckpointIO is not supported"):
        cluster.check_fit(trainer := Trainer(plugins=AsyncCheckpointIO(), **BARE))
    trainer._accelerator_connector.strategy = FSDPStrategy()
    with pytest.raises(ValueError, match=r"FSDPStrategy is not supported.*ModelParallelStrategy"):
        cluster.check_fit(trainer)


def test_with_machines_of_unequal_sizes_the_data_is_divided_among_the_ranks_that_are_here(alone, monkeypatch):
    variables = {"RANK": "2", "WORLD_SIZE": "3", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "1"}
    for name, value in (variables | {ADDRESS: "nobody/0"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(L.pytorch.utilities.rank_zero_only, "rank", 0)
    trainer = Trainer(devices=2, num_nodes=2, **BARE)
    assert (trainer.global_rank, trainer.world_size, trainer.local_rank, trainer.node_rank) == (2, 3, 1, 1)
    assert trainer.distributed_sampler_kwargs == {"num_replicas": 3, "rank": 2}


@pytest.mark.parametrize(
    ("devices", "ranks"), [("auto", None), (-1, None), ("-1", None), (3, 6), ("3", 6), ("0,2", 4), ("1,", 2), ([1], 2)]
)
def test_each_form_of_devices_is_counted(devices, ranks):
    assert cluster.asked_ranks({"devices": devices, "num_nodes": 2}) == ranks


@pytest.mark.parametrize("version", ["2.5.6", "3.0.0rc1"])
def test_a_version_outside_of_the_range_is_named(version, monkeypatch):
    monkeypatch.setattr(L.pytorch, "__version__", version)
    with pytest.raises(ImportError, match=rf"this is {version}: pip install 'lightning==2\.6\.\*'"):
        packages.check_version("lightning.pytorch")


def test_protect_names_a_package_that_it_does_not_know():
    with pytest.raises(ValueError, match=r"'lightning', and has to be 'lightning\.pytorch' or"):
        protect("lightning")


@processes
def test_without_lightning_the_import_names_the_extra():
    code = (
        "import sys; sys.modules.update(lightning=None, pytorch_lightning=None); import coxless.integrations.lightning"
    )
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "pip install 'coxless[lightning]'" in ended.stderr
