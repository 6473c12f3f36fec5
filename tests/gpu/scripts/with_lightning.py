"""The Trainer of Lightning in DDP and fp16. It knows nothing of coxless."""

import os

import lightning
import torch
from harness import report, strike
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader
from workload import EPOCHS, Autoencoder, batch_size, device, gpu_of, samples, set_up, summary


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Autoencoder()

    def training_step(self, batch):
        strike(self.global_step)
        loss = self.model(batch, self.global_step)
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


set_up()
ranks = int(os.environ["WORLD_SIZE"])
placement = {"devices": ranks, "strategy": "ddp"}
if "SHARED_GPUS" in os.environ:  # `devices` refuses to name a GPU twice
    shared = [torch.device(device(), gpu_of(rank)) for rank in range(ranks)]
    placement = {"strategy": DDPStrategy(parallel_devices=shared)}
trainer = lightning.Trainer(
    accelerator=device(),
    **placement,
    precision="16-mixed",
    max_epochs=EPOCHS,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
module = Module()
trainer.fit(module, DataLoader(samples(), batch_size(), shuffle=True, pin_memory=True))
report(**summary({"fp16": module.model}), loss=trainer.callback_metrics["loss"].item())
