"""`DataParallel` with its default settings, and without a launcher."""

import threading
from pathlib import Path
from typing import Any

import coxless
from bench.gpu.work import Updates, Work
from coxless.training import DataParallel
from coxless.training.restart.saver import THREAD


def await_checkpoint() -> None:
    for thread in threading.enumerate():
        if thread.name == THREAD:
            thread.join()


def train(work: Work) -> Updates:
    place, work.await_checkpoint = work.place, await_checkpoint
    options: dict[str, Any] = {"backend": "nccl" if work.on_gpu else "gloo"}
    if place.interval:
        options |= {"checkpoint": Path(place.folder, "checkpoints"), "every": 2 * place.interval, "keep": 1}
    with coxless.join(place.store, rank=place.rank, world_size=place.size) as crew:
        trainer = DataParallel(crew, work.model, work.optimizer, **options)
        position = size = 0
        trainer.local("position", "size", "work")
        for step in trainer.steps(1 << 40):
            if step.position > position:
                yield size
            position, size = step.position, step.size
            work.backward(loss := work.forward(work.model))
            if work.clips:
                step.report(loss=loss)
                step.average()
                work.clip()
            del loss
