"""The Trainer of Lightning, with a scheduler and an attribute that the module carries along."""

from coxless.integrations.lightning import Trainer, elastic

# isort: split
import lightning
import torch
from common import BATCH, EPOCHS, SAVING, Model, X, finish, optimizer_of
from torch.utils.data import DataLoader


class Module(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = Model()
        self.total = 0.0

    def training_step(self, batch: torch.Tensor, batch_idx: int) -> torch.Tensor:
        loss = self.net(batch)
        self.total += loss.item()
        return loss

    def configure_optimizers(self) -> dict[str, object]:
        optimizer, scheduler = optimizer_of(self)
        return {"optimizer": optimizer, "lr_scheduler": scheduler}


@elastic(**SAVING)
def main() -> None:
    lightning.seed_everything(0)
    module = Module()
    trainer = Trainer(
        accelerator="cpu", max_epochs=EPOCHS, logger=False, enable_checkpointing=False, enable_progress_bar=False
    )
    trainer.fit(module, DataLoader(X, BATCH, shuffle=True))
    finish(module.net.state_dict(), global_step=trainer.global_step, total=module.total)


main()
