"""The Trainer of Lightning with DeepSpeed, a validation and its own checkpoints."""

import os
from importlib import import_module

import deepspeed
import lightning
import torch
from deepspeed_on_cpu import config_of, digest, loss_of, network, outcome, samples
from lightning.pytorch import strategies
from tests.impl.savepoints.scripts.strike import RANK, strike
from torch.utils.data import DataLoader

os.environ.setdefault("LOCAL_RANK", str(RANK))
strategies.deepspeed.CUDAAccelerator = object  # it insists on GPUs
strategies.deepspeed._validate_device_index_selection = lambda _: None
initialize = deepspeed.initialize
deepspeed.initialize = lambda args, **named: initialize(**named)  # a CPU has no index to give in args
home = import_module("lightning" if "UNMODIFIED" in os.environ else "coxless.integrations.lightning")


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers, self.losses = network(), []

    def training_step(self, batch):
        loss = loss_of(self.layers, **batch)
        self.losses.append(loss.item())
        return loss

    def on_train_batch_end(self, *_):
        strike(len(self.losses))

    def validation_step(self, batch):
        self.log("loss", loss_of(self.layers, **batch), sync_dist=True, batch_size=4)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW([each for each in self.parameters() if each.requires_grad], lr=0.01)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.8), "interval": "step"}]


lightning.seed_everything(0)
model = Model()
trainer = home.Trainer(
    accelerator="cpu",
    devices=2,
    strategy=strategies.DeepSpeedStrategy(config=config_of(os.environ["ENGINES"])),
    max_epochs=4,
    accumulate_grad_batches=2,
    default_root_dir=os.environ["OUTPUT"],
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(model, DataLoader(samples(56), 4, shuffle=True), DataLoader(samples(16), 4))
trainer.strategy.barrier()
kept = sorted(os.listdir(trainer.checkpoint_callback.dirpath))
print("result", outcome(trainer.model), digest(model.losses), trainer.callback_metrics["loss"].item(), kept)
