"""Trains with Lightning's Trainer, and saves all that a user could see of the result."""

from pathlib import Path

import lightning as L
import torch
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor, ModelCheckpoint, WeightAveraging
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.plugins.io import TorchCheckpointIO
from saboteur import BATCH, IS_PLAIN, OPTIONS, RANK, arrive, await_return, note, overflow, strike
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Classifier(L.LightningModule):
    def __init__(self, rate):
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.Dropout(OPTIONS.get("dropout", 0.0)), nn.Tanh(), nn.Linear(8, 3))
        self.train_accuracy, self.test_accuracy = (torchmetrics.Accuracy("multiclass", num_classes=3) for _ in "12")
        self.outputs, self.rows = [], 0

    def training_step(self, batch, _):
        strike("forward", self.global_step)
        x, y = batch
        loss = nn.functional.cross_entropy(logits := self.net(x), y)
        overflow(loss, self.global_step)
        self.train_accuracy(logits, y)
        self.log("loss", loss, on_epoch=True, prog_bar=True)
        self.log("rows", float(len(y)), on_step=False, on_epoch=True, reduce_fx="sum")
        self.log("accuracy", self.train_accuracy, on_epoch=True)
        if OPTIONS.get("counts"):
            self.rows += len(y)
        return loss

    def validation_step(self, batch, _, dataloader_idx=0):
        strike("no" if self.trainer.sanity_checking else "evaluation", self.global_step)
        x, y = batch
        self.log("test_loss", nn.functional.cross_entropy(logits := self.net(x), y), sync_dist=True)
        if not dataloader_idx:
            self.test_accuracy.update(logits, y)
            self.outputs.append(x[:, 0])

    def on_validation_epoch_end(self):
        seen = torch.cat(self.outputs)
        self.log("ordered", seen @ torch.arange(len(seen), device=seen.device).to(seen))
        self.log("test_accuracy", self.test_accuracy.compute())
        self.test_accuracy.reset()
        self.outputs.clear()

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), self.hparams.rate, eps=1e-3)
        if OPTIONS.get("plateau"):
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "ordered"}}
        steps = OPTIONS.get("total") or self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], total_steps=steps)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


class Watcher(L.Callback):
    """It has state, and does not export it."""

    def __init__(self):
        self.begun, self.ended, self.epochs, self.losses = 0, 0, [], []

    def on_train_start(self, *_):
        arrive()

    def on_train_batch_start(self, trainer, *_):
        self.begun += 1
        await_return(trainer.global_step)

    def on_before_optimizer_step(self, trainer, *_):
        strike("averaged", trainer.global_step)

    def on_train_batch_end(self, trainer, _, outputs, __, number):
        self.ended += 1
        if (number + 1) % trainer.accumulate_grad_batches == 0 or trainer.is_last_batch:
            strike("committed", trainer.global_step)
            self.losses.append(float(outputs["loss"]))
            note("update", step=trainer.global_step, device=trainer.lightning_module.device.type)

    def on_train_epoch_end(self, trainer, _):
        self.epochs.append(trainer.current_epoch)


class Struck(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, *arguments, **named):
        strike("save", checkpoint["global_step"])
        super().save_checkpoint(checkpoint, *arguments, **named)


def data(count, seed):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x[:, :3].argmax(1))


def main():
    L.seed_everything(0)
    if IS_PLAIN:
        strategy = "auto"
    else:
        from coxless.integrations.lightning import CrewStrategy

        strategy = CrewStrategy(**OPTIONS.get("crew", {}))
    tests = [DataLoader(data(11 - each, 1 + each), 3) for each in range(OPTIONS.get("tests", 1))]
    monitor = "test_loss" + "/dataloader_idx_0" * (len(tests) > 1)
    saver, stopper = ModelCheckpoint(monitor=monitor, save_top_k=2), EarlyStopping(monitor, **OPTIONS.get("stop", {}))
    callbacks = [watcher := Watcher(), saver, stopper, LearningRateMonitor()]
    callbacks += [WeightAveraging()] if OPTIONS.get("averaging") else []
    settings = {"max_epochs": 3, "accumulate_grad_batches": 2, "gradient_clip_val": 0.3, "log_every_n_steps": 1}
    settings |= {"enable_model_summary": False, **OPTIONS.get("arguments", {})}
    device = "cuda" if torch.cuda.is_available() else "cpu"
    scaler = torch.amp.GradScaler(device, OPTIONS["scale"]) if "scale" in OPTIONS else None
    plugins = [Struck(), *([MixedPrecision("16-mixed", device, scaler)] if scaler else [])]
    trainer = L.Trainer(strategy=strategy, callbacks=callbacks, logger=CSVLogger("."), plugins=plugins, **settings)
    loader = DataLoader(data(OPTIONS.get("samples", 53), 0), BATCH, **{"shuffle": True} | OPTIONS.get("loader", {}))
    trainer.fit(model := Classifier(OPTIONS.get("rate", 0.05)), loader, tests, ckpt_path=OPTIONS.get("resume"))
    strike("save_model", 0)
    trainer.save_checkpoint("model/final.ckpt")
    result = {
        "weights": model.state_dict(),
        "log": {name: float(each) for name, each in trainer.callback_metrics.items()},
        "state": [trainer.global_step, trainer.current_epoch, Path(saver.best_model_path).name],
        "scale": scaler and scaler.get_scale(),
        "callbacks": [watcher.begun, watcher.ended, watcher.epochs, watcher.losses, stopper.wait_count],
    }
    torch.save(result, f"result-{RANK}.pt")


if __name__ == "__main__":
    main()
