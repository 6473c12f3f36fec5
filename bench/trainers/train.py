"""The script of all jobs. Rank 0 appends the time of each update to the file `updates`."""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
import transformers

FRAMEWORK, SYSTEM, SIZE = sys.argv[1:4]
KILLED_AT, STEPS = map(int, sys.argv[4:6])
ON_GPU = torch.cuda.is_available()
LAYERS, WIDTH, WORDS, CONTEXT, BATCH, ACCUMULATION = {
    "tiny": (1, 16, 64, 8, 2, 1),
    "small": (4, 256, 4096, 128, 4, 1),
    "large": (12, 768, 50_304, 1024, 8, 4),
}[SIZE]


def updated(step: int) -> None:
    rank = os.environ["RANK"]
    if ON_GPU:
        torch.cuda.synchronize()
    if rank == "0":
        with Path("updates").open("a") as file:
            print(step, time.time(), file=file)
    if rank == "1" and (killed := Path("killed")).exists():
        killed.write_text("it has returned")
    elif rank == "1" and step == KILLED_AT:
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def with_transformers(model: Any, rows: Any) -> None:
    class Clock(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            updated(state.global_step)

    kind = transformers.Trainer
    if SYSTEM == "crew":
        from coxless.integrations.transformers import CrewTrainer

        kind = CrewTrainer
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=not ON_GPU,
        bf16=ON_GPU,
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        logging_steps=10,
        report_to="none",
        disable_tqdm=True,
    )
    kind(model, arguments, train_dataset=rows, callbacks=[Clock()]).train()


def with_lightning(model: Any, rows: Any) -> None:
    import lightning

    from coxless.integrations.lightning import CrewStrategy

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any, _: int) -> Any:
            self.log("loss", loss := self.model(**batch).loss, sync_dist=True)
            return loss

        def on_train_batch_end(self, _: Any, __: Any, number: int) -> None:
            if (number + 1) % ACCUMULATION == 0:
                updated(self.global_step)

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), 5e-5, fused=True)

    trainer = lightning.Trainer(
        strategy=CrewStrategy() if SYSTEM == "crew" else "ddp",
        devices=1,
        num_nodes=int(os.environ["WORLD_SIZE"]),
        precision="bf16-mixed" if ON_GPU else "32-true",
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATION,
        gradient_clip_val=1.0,
        log_every_n_steps=10,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, BATCH, shuffle=True))


if __name__ == "__main__":
    if int(os.environ["WORLD_SIZE"]) > torch.cuda.device_count():  # each rank poses as a machine with one device
        os.environ |= {"NCCL_HOSTID": f"rank{os.environ['RANK']}", "NCCL_IB_DISABLE": "1"}
        os.environ |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "GROUP_RANK": os.environ["RANK"]}
    transformers.set_seed(0)
    config = transformers.GPT2Config(
        vocab_size=WORDS, n_positions=CONTEXT, n_embd=WIDTH, n_layer=LAYERS, n_head=max(1, WIDTH // 64)
    )
    tokens = torch.randint(WORDS, (4096, CONTEXT))
    train = with_lightning if FRAMEWORK == "lightning" else with_transformers
    train(transformers.GPT2LMHeadModel(config), [{"input_ids": each, "labels": each} for each in tokens])
