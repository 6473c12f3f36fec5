"""A Trainer that makes STEPS updates, from the checkpoint FROM. It saves its own after every second one."""

import os
from importlib import import_module

import torch
from strike import strike

KIND, STEPS, FROM = os.environ["KIND"], int(os.environ["STEPS"]), os.environ.get("FROM")
Trainer = import_module(f"coxless.integrations.{KIND}").Trainer
Base = import_module("lightning").LightningModule if KIND == "lightning" else torch.nn.Module
os.chdir(os.environ["FOLDER"])


class Model(Base):
    """Each update adds GAIN to its weight."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        strike(int(self.weight.item()))
        return {"loss": -self.weight.sum() * int(os.environ["GAIN"])}

    def training_step(self, batch):
        return self(batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


model, data = Model(), [{"x": 0}, {"x": 1}]
if KIND == "lightning":
    saver = import_module("lightning.pytorch.callbacks").ModelCheckpoint("out", "{step}", save_top_k=-1)
    trainer = Trainer(max_epochs=STEPS // 2, callbacks=[saver], enable_progress_bar=False)
    trainer.fit(model, torch.utils.data.DataLoader(data), ckpt_path=FROM)
else:
    rate = {"optim": "sgd", "learning_rate": 1.0, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    arguments = import_module("transformers").TrainingArguments(
        "out", max_steps=STEPS, save_steps=2, per_device_train_batch_size=1, use_cpu=True, disable_tqdm=True, **rate
    )
    Trainer(model, arguments, train_dataset=data).train(resume_from_checkpoint=FROM)
print("result", int(model.weight.item()))
