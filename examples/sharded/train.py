"""A small transformer, sharded with FSDP2 within each replica, learns to write like the documentation of Python.

Start this once for each replica, with the node ranks 0 and 1:

    coxless run --sharded --nnodes 2 --node-rank 0 --nproc-per-node 2 --master-addr 127.0.0.1 \
        -m examples.sharded.train --folder out/sharded/mine

Kill any rank: its replica starts again, and the other one goes on meanwhile.
"""

import argparse
import warnings
from pathlib import Path

import coxless.hosts  # before torch
from coxless.training import DataParallel, batch_at

# isort: split
import torch
from examples.text.train import Text, Writer, read
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.optim import AdamW

BATCH = 18  # windows of text in one update, on all ranks together


def build(text: Text) -> Writer:
    torch.manual_seed(0)
    return Writer(len(text.characters))


def optimizer_of(model: Writer) -> AdamW:
    return AdamW(model.parameters(), lr=2e-3)


def loss_of(model: Writer, windows: Tensor) -> Tensor:
    return functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--folder", type=Path, required=True, help="for checkpoints")
    parser.add_argument("--updates", type=int, default=150)
    options = parser.parse_args()
    text = read()
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")  # nothing here writes into the model's output
    with coxless.hosts.join_from_env() as crew:
        model, mesh = build(text), crew.device_mesh("cpu")
        for module in (*model.blocks, model):
            fully_shard(module, mesh=mesh)
        trainer = DataParallel(crew, model, optimizer_of(model), checkpoint=options.folder)
        for step in trainer.steps(options.updates):
            if step.first and step.position:
                told = f"update {step.position}: loss {trainer.reported.mean('loss'):.3f}"
                print(f"{told}, and {step.size} ranks share the next batch", flush=True)
            rows = step.shard(batch_at(step.position, samples=len(text.windows), batch_size=BATCH))
            loss = loss_of(model, text.windows[rows])
            loss.backward()
            step.report(loss=loss)
            step.average()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        total = trainer.evaluate(lambda part: loss_of(model, part) * len(part), text.held_out, batch_size=64)
        trainer.once(print, f"loss on held-out text: {total / len(text.held_out):.4f}")


if __name__ == "__main__":
    main()
