"""The training scripts of the benchmark. Each runs unmodified, or with the lines that coxless asks for."""

import os
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import coxless

FOR_EVER = 1_000_000
"""Epochs."""
BATCHES = 200
"""In an epoch of each rank."""
BATCH_SIZE = 8
RATE = 1e-5

Stepped = Callable[[], None]
"""A script calls it once in each step."""


def opaque(function: Callable[[], None]) -> Stepped:
    """The function, with its variables hidden: coxless would carry them as the script's, and set them back."""
    return iter(function, NotImplemented).__next__


class Shape(NamedTuple):
    """Of a model of square layers, and of its batches."""

    width: int
    depth: int
    rows: int
    """In each sample, like the tokens of a text."""

    def model(self) -> nn.Sequential:
        torch.manual_seed(0)
        blocks = (nn.Sequential(nn.Linear(self.width, self.width), nn.GELU()) for _ in range(self.depth))
        return nn.Sequential(*blocks, nn.Dropout(0.1))

    def data(self) -> TensorDataset:
        samples = BATCHES * BATCH_SIZE * int(os.environ["WORLD_SIZE"])
        return TensorDataset(torch.randn(self.rows, self.width).expand(samples, -1, -1))


def _loop(model: nn.Module, shape: Shape, stepped: Stepped, *, elastic: bool) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    sampler = DistributedSampler(data := shape.data())
    loader = DataLoader(data, batch_size=BATCH_SIZE, sampler=sampler)
    for epoch in coxless.track(model, optimizer, loader).range(FOR_EVER) if elastic else range(FOR_EVER):
        sampler.set_epoch(epoch)
        for (batch,) in loader:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            stepped()


def ddp(shape: Shape, stepped: Stepped, *, elastic: bool) -> None:
    dist.init_process_group("gloo")
    _loop(DistributedDataParallel(shape.model()), shape, stepped, elastic=elastic)


def fsdp2(shape: Shape, stepped: Stepped, *, elastic: bool) -> None:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    shards = int(os.environ["LOCAL_WORLD_SIZE"])
    mesh = init_device_mesh("cpu", (dist.get_world_size() // shards, shards), mesh_dim_names=("replica", "shard"))
    model = shape.model()
    for part in (*model[:-1], model):
        fully_shard(part, mesh=mesh)
    _loop(model, shape, stepped, elastic=elastic)


def hugging_face(stepped: Stepped, *, elastic: bool) -> None:
    import transformers

    from coxless.integrations.transformers import Trainer

    class Pacing(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *given: Any, **named: Any) -> None:
            stepped()

    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=512, n_positions=64, n_embd=128, n_layer=3, n_head=4)
    tokens = torch.randint(512, (BATCHES * BATCH_SIZE * int(os.environ["WORLD_SIZE"]), 64))
    arguments = transformers.TrainingArguments(
        tempfile.gettempdir(),
        num_train_epochs=FOR_EVER,
        per_device_train_batch_size=BATCH_SIZE,
        learning_rate=RATE,
        use_cpu=True,
        ddp_backend="gloo",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    (Trainer if elastic else transformers.Trainer)(
        transformers.GPT2LMHeadModel(config),
        arguments,
        train_dataset=[{"input_ids": row, "labels": row} for row in tokens],
        callbacks=[Pacing()],
    ).train()


def pytorch_lightning(shape: Shape, hook: str, stepped: Stepped, *, elastic: bool) -> None:
    import lightning

    from coxless.integrations.lightning import Trainer

    class Module(lightning.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = shape.model()

        def training_step(self, batch: list[Tensor]) -> Any:
            self.log("loss", loss := self.model(batch[0]).square().mean())
            return loss

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), lr=RATE)

    setattr(Module, hook, lambda self, *given, **named: stepped())
    (Trainer if elastic else lightning.Trainer)(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["WORLD_SIZE"]),
        max_epochs=FOR_EVER,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), DataLoader(shape.data(), batch_size=BATCH_SIZE))


class Workload(NamedTuple):
    """A row of the table."""

    title: str
    script: Callable[..., None]
    sharded: bool = False


COMPUTE_HEAVY = Shape(width=512, depth=4, rows=128)
WORKLOADS = {
    "tiny": Workload("DDP, 3 thousand parameters, 8 rows", partial(ddp, Shape(32, 3, 1))),
    "compute": Workload("DDP, 1 million parameters, 1024 rows", partial(ddp, COMPUTE_HEAVY)),
    "parameters": Workload("DDP, 8 million parameters, 32 rows", partial(ddp, Shape(1415, 4, 4))),
    "fsdp2": Workload("FSDP2, 1 million parameters, 1024 rows", partial(fsdp2, COMPUTE_HEAVY), sharded=True),
    "transformers": Workload("transformers, a GPT-2 of 0.7 million parameters, 512 tokens", hugging_face),
    "lightning": Workload(
        "Lightning, 1 million parameters, 1024 rows", partial(pytorch_lightning, COMPUTE_HEAVY, "on_train_batch_start")
    ),
    # This hook may write the weights, so the Trainer copies them.
    "lightning-hook": Workload(
        "the same with `on_train_batch_end`", partial(pytorch_lightning, COMPUTE_HEAVY, "on_train_batch_end")
    ),
}
