"""A small script for the Trainer of transformers, whose restart is measured. It downloads nothing, and never ends."""

import os
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments, set_seed

from bench.recovery import log, probe
from coxless.integrations.transformers import Trainer, elastic


class Probing(TrainerCallback):  # type: ignore[misc]
    def on_step_begin(self, arguments: Any, state: Any, control: Any, **named: Any) -> None:
        probe.step(state.global_step, arguments.world_size, named["model"], named["optimizer"])
        probe.die_if_asked()


@elastic
def main() -> None:
    set_seed(0)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(512, (2400, 64))]
    model = GPT2LMHeadModel(GPT2Config(vocab_size=512, n_positions=64, n_embd=128, n_layer=2, n_head=4))
    arguments = TrainingArguments(
        os.environ[log.FOLDER],
        num_train_epochs=1_000_000,
        per_device_train_batch_size=4,
        use_cpu=True,
        ddp_backend="gloo",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=rows, callbacks=[Probing()]).train()


if __name__ == "__main__":
    log.write("started")
    main()
