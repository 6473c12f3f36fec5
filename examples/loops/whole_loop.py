"""A full loop with `DataParallel`: loader workers, mixed precision, micro-batches, early stopping and checkpoints.

    coxless run --ranks 2 examples/loops/whole_loop.py --checkpoint /tmp/digits --out /tmp/best.pt

Kill a rank while it runs: the others go on. Kill everything, and start the same command again: it goes on from the last
checkpoint.
"""

import argparse
import copy
import os
import signal

import coxless  # before torch, which otherwise logs every store call that times out
from coxless.training import Batches, DataParallel

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import TensorDataset

EPOCHS = 6
BATCH = 64  # samples of one update, on all ranks together
MICRO_BATCH = 16  # the most samples in one forward pass, however many ranks are missing
PATIENCE = 2  # epochs without a better model, after which the training stops
HELD_OUT = 360  # images for the evaluation


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--checkpoint", help="the folder for checkpoints")
    parser.add_argument("--out", help="a file for the best model")
    parser.add_argument("--kill", type=int, help="all ranks kill themselves at this step, to show the resume")
    options = parser.parse_args()
    pixels, digits = load_digits(return_X_y=True)
    images, labels = torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(digits)
    batches = Batches(TensorDataset(images[HELD_OUT:], labels[HELD_OUT:]), batch_size=BATCH, num_workers=1)
    held_out = TensorDataset(images[:HELD_OUT], labels[:HELD_OUT])
    steps = batches.steps(EPOCHS)

    torch.manual_seed(0)  # the same model on every rank
    model = nn.Sequential(nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=1e-2, total_steps=steps)

    def count_right(batch: list[Tensor]) -> Tensor:
        return (model(batch[0]).argmax(1) == batch[1]).sum()

    with coxless.join_from_env() as crew:
        trainer = DataParallel(crew, model, optimizer, scheduler, checkpoint=options.checkpoint, every=20)
        # Unlike plain variables, these are restored on a rank that restarts.
        kept = trainer.keep(best=-1, weights=None, waited=0)
        for step in trainer.steps(steps):
            epoch = batches.epoch(step.position)
            if epoch > batches.epoch(max(step.position - 1, 0)):
                right = trainer.evaluate(count_right, held_out, batch_size=MICRO_BATCH)
                if step.first:
                    last = trainer.reported.mean("loss")
                    print(f"epoch {epoch - 1}: {right:g} of {HELD_OUT} right, last loss {last:.3f}", flush=True)
                kept.waited += 1
                if right > kept.best:
                    kept.best, kept.weights, kept.waited = right, copy.deepcopy(model.state_dict()), 0
                if kept.waited == PATIENCE:
                    break
            for x, y in step.micro_batches(batches(step), MICRO_BATCH):
                with torch.autocast("cpu", dtype=torch.bfloat16):
                    loss = nn.functional.cross_entropy(model(x), y)
                loss.backward()
                step.report(loss=loss)
            if step.position == options.kill:
                os.kill(os.getpid(), signal.SIGKILL)
            step.average()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        right = trainer.evaluate(count_right, held_out, batch_size=MICRO_BATCH)
        if options.out:
            trainer.once(torch.save, model.state_dict() if right > kept.best else kept.weights, options.out)
    print(f"trained {trainer.position} updates; the best model has {max(right, kept.best):g} right", flush=True)


if __name__ == "__main__":
    main()
