"""The Trainer of transformers in DDP and bf16. It knows nothing of coxless."""

import os

import torch
from harness import report, strike
from transformers import Trainer, TrainingArguments
from workload import EPOCHS, Autoencoder, batch_size, device, gpu_of, samples, set_up, summary


class AutoencoderTrainer(Trainer):
    def compute_loss(self, model, inputs, num_items_in_batch=None):
        strike(self.state.global_step)
        return model(inputs["x"], self.state.global_step)


set_up()
os.environ["LOCAL_RANK"] = str(gpu_of(int(os.environ["LOCAL_RANK"])))  # accelerate takes it for the number of the GPU
arguments = TrainingArguments(
    "out",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=batch_size(),
    learning_rate=1e-3,
    bf16=True,
    use_cpu=device() == "cpu",
    logging_steps=6,
    save_strategy="no",
    disable_tqdm=True,
    report_to="none",
    ddp_find_unused_parameters=False,
)
trainer = AutoencoderTrainer(Autoencoder(), arguments, train_dataset=[{"x": each} for each in samples()])
trainer.train()
report(**summary({"bf16": trainer.model}), log=[each["loss"] for each in trainer.state.log_history if "loss" in each])
torch.distributed.destroy_process_group()
