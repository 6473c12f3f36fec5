"""The stock Trainer of transformers, for `coxless run --savepoints`."""

import torch
from common import BATCH, EPOCHS, Model, X, finish
from transformers import Trainer, TrainingArguments


class ForTrainer(Model):
    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": super().forward(x)}


def main() -> None:
    model = ForTrainer()
    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=0.05,
        logging_strategy="epoch",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=[{"x": x} for x in X])
    trainer.train()
    logged = sum(entry.get("loss", 0.0) for entry in trainer.state.log_history)
    finish(model.state_dict(), global_step=trainer.state.global_step, logged=logged)


main()
