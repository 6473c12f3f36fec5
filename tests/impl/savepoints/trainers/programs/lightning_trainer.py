"""Lightning's Trainer: 2 epochs of 4 updates, with dropout, accumulation, validation and a stateful callback."""

import logging
import os
import warnings
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from coxless_traces.testkit import reached


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Tanh(), nn.Linear(8, 1))

    def loss(self, x):
        return (self.net(x) - x.sum(dim=1, keepdim=True)).square().mean()

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        self.log("loss", loss, on_epoch=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Losses(lightning.Callback):
    def __init__(self):
        self.seen = []

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        self.seen.append(outputs["loss"].item())
        if batch_idx % 2:
            reached("step", trainer.global_step)


def train(protected):
    from coxless.integrations.lightning import Trainer

    warnings.simplefilter("ignore")
    for name in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(name).setLevel(logging.ERROR)
    lightning.seed_everything(0, verbose=False)
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    model, losses, saver = Regression(), Losses(), ModelCheckpoint("models", monitor="val_loss")
    trainer = (Trainer if protected else lightning.Trainer)(
        accelerator="cpu",
        devices=ranks,
        max_epochs=2,
        accumulate_grad_batches=2,
        callbacks=[losses, saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    batch = 12 // ranks
    trainer.fit(model, DataLoader(torch.randn(96, 4), batch, shuffle=True), DataLoader(torch.randn(24, 4), batch))
    reached("end")
    return {
        "weights": {name: each.tolist() for name, each in model.state_dict().items()},
        "metrics": {name: each.item() for name, each in trainer.callback_metrics.items()},
        "losses": losses.seen,
        "best": Path(saver.best_model_path).name,
    }
