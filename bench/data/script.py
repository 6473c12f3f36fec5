"""A tiny training beside large data: `python -m bench.data.script SHAPE COUNT WORKERS plain|tracked FOLDER`.

Each process appends one line to FOLDER/lives. The tracked one kills itself once.
"""

import builtins
import json
import multiprocessing
import os
import random
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from bench.data.shapes import SHAPES

EPOCHS, STEPS, EVERY, KILLED_AT = 3, 10, 8, 27


class Samples:
    rows: Any

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.full((16,), len(str(type(self.rows[index]))) / (index + 1))


class Log:
    """Processor seconds of the training thread for the set-up and for each step."""

    not_carried = ("seconds", "last", "mib")

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self.last = self.mib = 0.0

    def note(self, what: object) -> None:
        self.seconds[str(what)] = time.thread_time() - self.last
        if what == KILLED_AT:
            self.mib = sum(
                map(proportional_mib, [os.getpid(), *(each.pid for each in multiprocessing.active_children())])
            )
        self.last = time.thread_time()

    def write(self, file: Path, weights: object) -> None:
        with file.open("a") as lines:
            print(json.dumps({"seconds": self.seconds, "mib": self.mib, "weights": weights}), file=lines)


def proportional_mib(pid: int | None) -> float:
    """Of the heap. A page that forked processes share counts once in their sum."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss_Anon:")[2].split()[0]) / 1024


def main(shape: str, count: str, workers: str, mode: str, folder: str) -> None:
    torch.manual_seed(0)
    log, samples, lives = Log(), Samples(), Path(folder, "lives")
    vars(samples).update(SHAPES[shape].make(int(count)))
    model = nn.ModuleList(nn.Linear(16, 16) for _ in range(int(count) if shape == "layers" else 1))
    optimizer = torch.optim.AdamW(model.parameters())
    context = "fork" if int(workers) else None
    loader = DataLoader(samples, 4, shuffle=True, num_workers=int(workers), multiprocessing_context=context)
    log.note("set-up")
    if mode == "tracked":
        import coxless
    loops: Any = coxless.track(model, optimizer, loader) if mode == "tracked" else builtins
    if mode == "tracked":
        loops.local("log")
    for epoch in loops.range(EPOCHS):
        if SHAPES[shape].shuffles:
            random.Random(epoch).shuffle(samples.rows)
        for number, batch in loops.enumerate(loader):
            torch.stack([layer(batch) for layer in model]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.01)  # for the launcher to commit
            log.note(epoch * STEPS + number)
            if mode == "tracked" and epoch * STEPS + number == KILLED_AT and not lives.exists():
                log.write(lives, None)
                os.kill(os.getpid(), signal.SIGKILL)
            if number + 1 == STEPS:
                break
    log.write(lives, model[0].weight.tolist())


if __name__ == "__main__":
    main(*sys.argv[1:])
