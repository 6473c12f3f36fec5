"""Trainings for Lightning. Each takes the Trainer's class, so the same code runs with and without coxless."""

import csv
import logging
import multiprocessing
import os
import signal
import warnings
from pathlib import Path

import lightning as L
import numpy as np
import torch
import torch.distributed as dist
import torchmetrics
from lightning.pytorch.callbacks import (
    BaseFinetuning,
    EarlyStopping,
    EMAWeightAveraging,
    GradientAccumulationScheduler,
    LearningRateFinder,
    LearningRateMonitor,
    ModelCheckpoint,
    StochasticWeightAveraging,
)
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision, TorchCheckpointIO
from lightning.pytorch.strategies import DDPStrategy, ModelParallelStrategy
from lightning.pytorch.tuner import Tuner
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset, IterableDataset

from coxless_traces.testkit import reached

PRELOAD = ["coxless.savepoints.trainers.lightning.trainer", "torch.distributed.optim", "torch.distributed.fsdp"]
QUIET = {"enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu"}
BARE = {"logger": False, "enable_checkpointing": False, **QUIET}


class Points(Dataset):
    def __init__(self, count, seed, noise=0.0):
        self.x = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
        self.noise = noise

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        x = self.x[index]
        return (x + self.noise * torch.randn(4) if self.noise else x), int(x[0] * x[1] > 0)


class Stream(IterableDataset):
    def __iter__(self):
        points = Points(12, seed=dist.get_rank(), noise=0.1)
        return (points[index] for index in range(len(points)))


class Classifier(L.LightningModule):
    def __init__(self, *, random=True):
        super().__init__()
        middle = [nn.BatchNorm1d(8), nn.Dropout(0.3)] if random else []
        self.net = nn.Sequential(nn.Linear(4, 8), *middle, nn.Tanh(), nn.Linear(8, 2))
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)
        self.losses, self.validated, self.history = [], [], []

    def loss(self, batch):
        return functional.cross_entropy(self.net(batch[0]), batch[1])

    def training_step(self, batch, batch_idx):
        reached("train", self.global_step)
        scores = self.net(batch[0])
        loss = functional.cross_entropy(scores, batch[1])
        self.accuracy(scores, batch[1])
        self.log("loss", loss, on_step=True, on_epoch=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        self.losses.append(loss.detach())
        return loss

    def on_train_epoch_end(self):
        self.history.append(["epoch", self.current_epoch, float(torch.stack(self.losses).sum())])
        self.losses.clear()

    def validation_step(self, batch, batch_idx):
        reached("validate", self.global_step)
        self.validated.append(self.loss(batch))
        self.log("val_loss", self.validated[-1], sync_dist=True)

    def on_validation_epoch_end(self):
        self.history.append(["validation", self.global_step, float(sum(self.validated))])
        self.validated.clear()

    def test_step(self, batch, batch_idx):
        reached("test")
        self.log("test_loss", self.loss(batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.05)
        schedulers = torch.optim.lr_scheduler
        # With this threshold no epoch counts as better, so each one that the scheduler misses shows.
        plateau = schedulers.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.9)
        return [optimizer], [
            {"scheduler": plateau, "monitor": "val_loss"},
            {"scheduler": schedulers.ExponentialLR(optimizer, 0.97), "interval": "step"},
            schedulers.ExponentialLR(optimizer, 0.9),
        ]


class Plain(Classifier):
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.05)


class Saving(TorchCheckpointIO):
    """Names the place at which a file is complete, and no other rank knows."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, path, storage_options)
        reached("saved", checkpoint["global_step"])


def outcome(trainer, **more):
    """All that the user has after the training."""
    result = {
        "weights": {name: each.clone() for name, each in trainer.lightning_module.state_dict().items()},
        "metrics": {name: float(each) for name, each in trainer.callback_metrics.items()},
        "history": list(getattr(trainer.lightning_module, "history", [])),
        "rates": [group["lr"] for optimizer in trainer.optimizers for group in optimizer.param_groups],
        "place": [trainer.current_epoch, trainer.global_step],
    }
    if trainer.checkpoint_callback is not None:
        result["best"] = Path(trainer.checkpoint_callback.best_model_path).name
    return result | more


def preload_workers():
    """Import Lightning once for all loader workers, which come from a fork server."""
    multiprocessing.set_forkserver_preload([__name__])


def left_in(folder):
    """The files that a job has left: checkpoints by their weights, and logs by their rows."""
    files = {}
    for path in sorted(each for each in folder.rglob("*") if each.is_file()):
        if path.suffix == ".ckpt" and path.stat().st_size:
            saved = torch.load(path, weights_only=True)
            contents = [saved["state_dict"], saved.get("optimizer_states"), saved["loops"], saved["global_step"]]
        else:
            contents = list(csv.DictReader(path.read_text().splitlines())) if path.suffix == ".csv" else None
        files[str(path.relative_to(folder))] = contents
    return files


def assert_same(found, wanted, place="result"):
    """Bit for bit, with the place of the first difference."""
    if isinstance(wanted, dict):
        assert sorted(found) == sorted(wanted), place
        for key in wanted:
            assert_same(found[key], wanted[key], f"{place}[{key!r}]")
    elif isinstance(wanted, list | tuple):
        assert len(found) == len(wanted), (place, found, wanted)
        for index, pair in enumerate(zip(found, wanted, strict=True)):
            assert_same(*pair, f"{place}[{index}]")
    else:
        assert torch.equal(found, wanted) if isinstance(wanted, torch.Tensor) else found == wanted, (
            place,
            found,
            wanted,
        )


def loaders(samples=24, **options):
    return DataLoader(Points(samples, 0, noise=0.1), batch_size=4, **options), DataLoader(Points(8, 1), batch_size=4)


def by_epochs(trainer_class):
    """Validates and saves after each epoch, stops early, and tests the best model."""
    model = Classifier()
    trainer = trainer_class(
        devices=2,
        max_epochs=10,
        accumulate_grad_batches=2,
        gradient_clip_val=0.5,
        log_every_n_steps=1,
        logger=CSVLogger("logs"),
        plugins=[Saving()],
        callbacks=[
            ModelCheckpoint(monitor="step", mode="max", save_last=True),
            EarlyStopping("val_loss", min_delta=10.0, patience=2),
            LearningRateMonitor(),
        ],
        **QUIET,
    )
    trainer.fit(model, *loaders())
    fitted = outcome(trainer)
    return fitted | {"test": trainer.test(ckpt_path="best", dataloaders=loaders()[1], verbose=False)}


class Summing(L.Callback):
    """Has no `state_dict`."""

    def __init__(self):
        self.total, self.largest = 0.0, torchmetrics.MaxMetric()

    def on_before_backward(self, trainer, module, loss):
        self.total += loss.item()
        self.largest.update(loss.detach())


class Data(L.LightningDataModule):
    transferred = 0

    def on_before_batch_transfer(self, batch, dataloader_idx):
        self.transferred += 1
        return batch

    def state_dict(self):
        return {"transferred": self.transferred}

    def load_state_dict(self, state):
        self.transferred = state["transferred"]

    def train_dataloader(self):
        return DataLoader(Points(32, self.trainer.current_epoch, noise=0.1), batch_size=4)

    def val_dataloader(self):
        return DataLoader(Points(8, 100 + self.trainer.current_epoch), batch_size=4)


def by_steps(trainer_class, ckpt_path=None, max_steps=7):
    """Validates and saves within epochs, has new data in each, scales the loss, and ends within an epoch."""
    trainer = trainer_class(
        devices=2,
        max_steps=max_steps,
        val_check_interval=3,
        reload_dataloaders_every_n_epochs=1,
        log_every_n_steps=2,
        logger=CSVLogger("logs"),
        plugins=[MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 2.0**10, growth_interval=2))],
        callbacks=[
            ModelCheckpoint(monitor="val_loss", save_top_k=2, save_last="link"),
            ModelCheckpoint("steps", every_n_train_steps=2, save_top_k=-1),
            summing := Summing(),
        ],
        **QUIET,
    )
    trainer.fit(Classifier(), datamodule=Data(), ckpt_path=ckpt_path)
    return outcome(
        trainer,
        scale=trainer.scaler.get_scale(),
        own=[summing.total, float(summing.largest.max_value), trainer.datamodule.transferred],
    )


class Teaching(Classifier):
    """Writes into a teacher's weights in each step, where torch does not see it."""

    def __init__(self):
        super().__init__()
        self.teacher = nn.Linear(4, 8).requires_grad_(False)
        self.scores = torchmetrics.MetricCollection(
            [torchmetrics.Precision("multiclass", num_classes=2), torchmetrics.Recall("multiclass", num_classes=2)]
        )

    def training_step(self, batch, batch_idx):
        self.teacher.weight.data.lerp_(self.net[0].weight.data, 0.5)
        self.scores.update(self.teacher(batch[0])[:, :2], batch[1])
        self.log_dict(self.scores, on_step=False, on_epoch=True)
        return (
            super().training_step(batch, batch_idx) + (self.teacher(batch[0]) - self.net[0](batch[0])).square().mean()
        )

    def on_train_epoch_start(self):
        self.net[2].p = 0.1 * (1 + self.current_epoch)
        if self.current_epoch == 1:
            self.optimizers().add_param_group({"params": self.net[4].parameters(), "lr": 0.01})

    def configure_optimizers(self):
        return torch.optim.Adam(self.net[:4].parameters(), lr=0.05)

    def on_before_zero_grad(self, optimizer):
        self.net[4].zero_grad()

    def train_dataloader(self):
        return DataLoader(Stream(), batch_size=4)

    def val_dataloader(self):
        return loaders()[1]


def with_a_teacher(trainer_class):
    """A stream without a length, from the module's hook."""
    trainer = trainer_class(devices=2, max_epochs=2, logger=False, enable_checkpointing=False, **QUIET)
    trainer.fit(Teaching())
    return outcome(trainer)


def averaged(trainer_class):
    """A callback swaps the weights for each validation. Two loaders, of which one cycles; persistent workers."""

    class Paired(Classifier):
        def training_step(self, batch, batch_idx):
            return super().training_step(batch["long"], batch_idx) + self.net[0](batch["short"][0]).square().mean()

    trainer = trainer_class(devices=2, max_epochs=2, logger=False, callbacks=[EMAWeightAveraging(decay=0.5)], **QUIET)
    preload_workers()
    workers = {"num_workers": 1, "persistent_workers": True}
    training = {"long": loaders(**workers)[0], "short": loaders(16)[0]}
    trainer.fit(Paired(), training, DataLoader(Points(8, 1), batch_size=4, **workers))
    return outcome(trainer)


class Adversaries(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.maker, self.judge = nn.Linear(2, 4), nn.Linear(4, 1)

    def training_step(self, batch, batch_idx):
        making, judging = self.optimizers()
        with self.toggled_optimizer(judging):
            judging.zero_grad()
            self.manual_backward((self.judge(self.maker(torch.randn(4, 2))) - self.judge(batch[0])).tanh().mean())
            judging.step()
        with self.toggled_optimizer(making):
            reached("toggled", batch_idx)
            self.manual_backward(-self.judge(self.maker(torch.randn(4, 2))).mean())
            if batch_idx % 2:  # the gradients of the batch before are still there
                making.step()
                making.zero_grad()
                self.lr_schedulers().step()

    def configure_optimizers(self):
        making, judging = (torch.optim.Adam(each.parameters(), lr=0.1) for each in (self.maker, self.judge))
        return [making, judging], [torch.optim.lr_scheduler.ExponentialLR(making, 0.5)]


def manual(trainer_class):
    trainer = trainer_class(devices=2, strategy="ddp_find_unused_parameters_true", max_epochs=2, logger=False, **QUIET)
    trainer.fit(Adversaries(), loaders()[0])
    return outcome(trainer)


def scheduled(trainer_class):
    """A layer has a generator of its own, and another changes within an epoch. The second accumulates and unfreezes."""

    class Noise(nn.Module):
        def __init__(self):
            super().__init__()
            self.generator = torch.Generator().manual_seed(int(os.environ["RANK"]))

        def forward(self, x):
            return x + torch.randn(x.shape, generator=self.generator)

    class Scheduled(Classifier):
        def on_train_batch_start(self, batch, batch_idx):
            if self.global_step == 1:
                self.net[2].p = 0.6

        def configure_optimizers(self):
            return torch.optim.Adam([each for each in self.parameters() if each.requires_grad], lr=0.05)

    (model := Scheduled()).net.append(Noise())
    callbacks = [GradientAccumulationScheduler({1: 2}), Unfreezing(1)]
    trainer = trainer_class(devices=2, max_epochs=2, logger=False, callbacks=callbacks, **QUIET)
    trainer.fit(model, *loaders(32))
    return outcome(trainer)


def without_chance(trainer_class):
    """Nothing depends on which rank has which sample."""

    class OneCycle(Classifier):
        means = ()

        def on_train_epoch_end(self):
            self.losses.clear()
            self.means += (self.trainer.callback_metrics["mean"].item(),)

        def on_before_backward(self, loss):
            self.log(
                "mean", loss, on_step=False, on_epoch=True, sync_dist=True, batch_size=12 // self.trainer.world_size
            )

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            steps = self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    callbacks = [ModelCheckpoint(monitor="val_loss", save_top_k=2)]
    trainer = trainer_class(devices=3, max_epochs=3, logger=False, callbacks=callbacks, **QUIET)
    trainer.fit(
        OneCycle(random=False), DataLoader(Points(48, 0), batch_size=4), DataLoader(Points(12, 1), batch_size=2)
    )
    return outcome(trainer, size=trainer.world_size, means=trainer.lightning_module.means)


def growing(trainer_class, *, divides, patience, devices="auto"):
    """Each epoch has other samples, more of them and larger batches. No epoch counts as better than the first."""

    class Growing(Classifier):
        def train_dataloader(self):
            epoch = self.current_epoch
            size = (4 + 2 * epoch) // self.trainer.world_size if divides else 3 + epoch
            return DataLoader(Points(13 + 5 * epoch, epoch), size, shuffle=True)

        def configure_optimizers(self):
            optimizer, steps = torch.optim.SGD(self.parameters(), lr=0.1), self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    callbacks = [EarlyStopping("val_loss", min_delta=10.0, patience=patience)]
    options = {"max_epochs": 9, "reload_dataloaders_every_n_epochs": 1, **BARE}
    trainer = trainer_class(devices=devices, callbacks=callbacks, **options)
    trainer.fit(Growing(random=False), val_dataloaders=loaders()[1])
    return outcome(trainer)


class Unfreezing(BaseFinetuning):
    def __init__(self, epoch):
        super().__init__()
        self.epoch = epoch

    def freeze_before_training(self, module):
        self.freeze(module.net[0])

    def finetune_function(self, module, epoch, optimizer):
        if epoch == self.epoch:
            self.unfreeze_and_add_param_group(module.net[0], optimizer)


class PowerSGD(DDPStrategy):
    def _register_ddp_hooks(self):
        """Lightning registers a hook only on a GPU."""
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.5)
        self.model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def partitioned(trainer_class):
    """Each rank has state that no other has: of ZeRO, and of a communication hook. In the third epoch ZeRO grows."""

    class Partitioned(Classifier):
        def configure_optimizers(self):
            trained = [each for each in self.parameters() if each.requires_grad]
            return ZeroRedundancyOptimizer(trained, torch.optim.Adam, lr=0.05)

    trainer = trainer_class(devices=2, strategy=PowerSGD(), max_epochs=3, callbacks=[Unfreezing(2)], **BARE)
    trainer.fit(Partitioned(), *loaders())
    return outcome(trainer)


def sharded(trainer_class):
    class Sharded(Classifier):
        def configure_model(self):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1, save_distributed_checkpoint=False)
    trainer = trainer_class(devices=2, strategy=strategy, max_epochs=2, logger=False, **QUIET)
    trainer.fit(Sharded(random=False), *loaders())
    found = outcome(trainer)
    return found | {"weights": {name: each.to_local() for name, each in found["weights"].items()}}


def tuned_and_averaged(trainer_class):
    """A finder runs the loops within the set-up, and from the third epoch on there is another scheduler."""

    class Tuned(Classifier):
        lr = 0.05

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=self.lr)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

        def on_train_epoch_end(self):
            self.losses.clear()

    callbacks = [LearningRateFinder(num_training_steps=4), StochasticWeightAveraging(0.01, 3, device="cpu")]
    trainer = trainer_class(devices=2, max_epochs=4, logger=False, callbacks=callbacks, **QUIET)
    trainer.fit(Tuned(), *loaders())
    return outcome(trainer)


def in_folds(trainer_class):
    """Two folds in one log folder, each tested. The last Trainer then goes on, and one for one device follows."""
    results = []
    for fold in range(2):
        model, data = Classifier(), loaders(24 + 16 * fold)
        callbacks = [ModelCheckpoint(monitor="val_loss")]
        options = {"logger": CSVLogger("logs"), "log_every_n_steps": 1, "callbacks": callbacks, **QUIET}
        (trainer := trainer_class(devices=2, max_epochs=1, **options)).fit(model, *data)
        results += [outcome(trainer), trainer.test(model, data[1], verbose=False)]
    trainer.fit_loop.max_epochs = 3
    trainer.fit(model, *data)
    alone = trainer_class(devices=1, **BARE)
    return outcome(trainer, folds=results, test=alone.test(model, data[1], verbose=False))


def with_random_validation(trainer_class):
    """Workers, a shuffled validation in every second epoch, and a name for checkpoints that is taken already."""
    Path("models").mkdir(exist_ok=True)
    Path("models/best.ckpt").write_bytes(b"")
    saver = ModelCheckpoint("models", "best", monitor="step", mode="max", save_top_k=2)
    options = {"check_val_every_n_epoch": 2, "num_sanity_val_steps": 0, "logger": False, **QUIET}
    trainer = trainer_class(max_epochs=6, callbacks=[saver], **options)
    preload_workers()
    shuffled = {"shuffle": True, "generator": torch.Generator().manual_seed(3), "persistent_workers": True}
    validation = DataLoader(Points(8, 1, noise=0.3), batch_size=4, num_workers=1, **shuffled)
    trainer.fit(Plain(), loaders(8, shuffle=True, num_workers=1)[0], validation)
    return outcome(trainer)


class Endless(IterableDataset):
    def __init__(self):
        self.generator, self.count = np.random.default_rng(0), 0

    def __iter__(self):
        while True:
            self.count += 1
            x = torch.tensor(self.generator.normal(size=4), dtype=torch.float32) + torch.rand(())
            yield x, int(x[0] > 0)


class Sums(L.Callback):
    """Its `state_dict` has more than tensors and numbers."""

    def __init__(self):
        self.state, self.loads = {"sums": np.zeros(3), "path": Path()}, 0

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.state["sums"][batch_idx % 3] += outputs["loss"].item()
        self.state["path"] /= str(batch_idx)
        trainer.notes.append(batch_idx)
        if batch_idx == 3:
            trainer.gradient_clip_val = 0.01

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state, self.loads = state, self.loads + 1


def endless(trainer_class):
    """A stream without an end, and a subclass of the Trainer that a callback writes to."""

    class Noting(trainer_class):
        def __init__(self, **arguments):
            super().__init__(**arguments)
            self.notes = []

    trainer = Noting(max_steps=8, val_check_interval=3, callbacks=[sums := Sums()], **BARE)
    trainer.fit(Plain(), DataLoader(stream := Endless(), batch_size=4), loaders()[1])
    own = [sums.state["sums"].tolist(), sums.state["path"], sums.loads, trainer.notes, stream.count]
    return outcome(trainer, own=own)


def after_a_tuner(trainer_class):
    """The Tuner calls `fit` before the script does."""

    class Sized(Plain):
        batch_size = 2

        def train_dataloader(self):
            return DataLoader(Points(32, 0), self.batch_size, shuffle=True)

        def val_dataloader(self):
            return loaders()[1]

    trainer, model = trainer_class(max_epochs=2, logger=CSVLogger("logs"), **QUIET), Sized()
    Tuner(trainer).scale_batch_size(model, max_trials=2, steps_per_trial=1)
    trainer.fit(model)
    return outcome(trainer)


def from_the_last(trainer_class, max_epochs=3):
    """Resumes a checkpoint that it goes on to overwrite."""
    saver = ModelCheckpoint("models", save_last=True, enable_version_counter=False)
    trainer = trainer_class(devices=2, max_epochs=max_epochs, logger=False, callbacks=[saver], **QUIET)
    trainer.fit(Plain(), *loaders(shuffle=True), ckpt_path="last")
    return outcome(trainer)


def in_a_group(trainer_class):
    class Grouped(Plain):
        def on_before_backward(self, loss):
            self.log("mean", loss, on_epoch=True, sync_dist=True, sync_dist_group=dist.group.WORLD, batch_size=4)

    trainer = trainer_class(devices=2, max_epochs=2, **BARE)
    trainer.fit(Grouped(), *loaders())
    return outcome(trainer)


def terminated(trainer_class):
    """Rank 0 gets SIGTERM in a validation, once."""

    class Terminating(Classifier):
        def on_validation_epoch_start(self):
            is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and trainer_class is not L.Trainer
            if self.global_step == 2 and self.global_rank == 0 and is_first:
                os.kill(os.getpid(), signal.SIGTERM)

    trainer = trainer_class(devices=2, max_epochs=3, logger=False, **QUIET)
    trainer.fit(Terminating(), *loaders(16))
    return outcome(trainer)


def _quietly(case, trainer_class, **options):
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    logging.getLogger("lightning.fabric").setLevel(logging.ERROR)
    L.seed_everything(0, verbose=False)
    return case(trainer_class, **options)


def unmodified(case, **options):
    return _quietly(case, L.Trainer, **options)


def ported(case, **options):
    from coxless.integrations.lightning import Trainer

    return _quietly(case, Trainer, **options)


def protected(case, **options):
    from coxless.savepoints.trainers.lightning import protect

    protect("lightning.pytorch")
    protect("lightning.pytorch")
    return unmodified(case, **options)
