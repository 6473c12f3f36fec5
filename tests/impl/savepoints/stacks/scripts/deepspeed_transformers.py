"""The Trainer of transformers with DeepSpeed, its own checkpoints, and the best model at the end."""

import os
from importlib import import_module

import torch
import transformers
from accelerate.state import DistributedType, PartialState
from deepspeed_on_cpu import config_of, digest, loss_of, network, outcome, samples
from tests.impl.savepoints.scripts.strike import RANK, strike

os.environ.setdefault("LOCAL_RANK", str(RANK))
PartialState._prepare_backend = lambda *_, **__: ("gloo", DistributedType.NO)  # else it needs a GPU for DeepSpeed
home = import_module("transformers" if "UNMODIFIED" in os.environ else "coxless.integrations.transformers")


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, x, labels):
        return {"loss": loss_of(self.layers, x, labels)}


class Faults(transformers.TrainerCallback):
    def on_substep_end(self, args, state, control, **_):
        strike(2 * state.global_step + 1)

    def on_step_end(self, args, state, control, **_):
        strike(2 * state.global_step)


arguments = transformers.TrainingArguments(
    os.environ["OUTPUT"],
    deepspeed=config_of(os.environ["ENGINES"]) | {"gradient_accumulation_steps": "auto"},
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    max_grad_norm=0.5,
    learning_rate=0.01,
    num_train_epochs=4,
    logging_steps=1,
    eval_strategy="steps",
    eval_steps=5,
    save_steps=5,
    save_total_limit=1,
    load_best_model_at_end=True,
    disable_tqdm=True,
    dataloader_pin_memory=False,
)
torch.manual_seed(0)
trainer = home.Trainer(Model(), arguments, train_dataset=samples(56), eval_dataset=samples(16), callbacks=[Faults()])
trainer.train()
keys = ("loss", "grad_norm", "learning_rate", "eval_loss")
log = [[each.get(key) for key in keys] for each in trainer.state.log_history]
print("result", outcome(trainer.model_wrapped), digest(log))
torch.distributed.destroy_process_group()
