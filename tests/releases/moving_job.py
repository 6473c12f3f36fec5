"""The training of `job.py` on three machines. It waits where `capture.py` moves its store, and where that reads it."""

import os
import time
from pathlib import Path

import coxless
from coxless.training import DataParallel

# isort: split
import job


def wait_at(place):
    Path(f"at-{place}.{os.environ['RANK']}").touch()
    while not Path(f"past-{place}").exists():
        time.sleep(0.05)


training = job.build()
wait_at("start")  # or the crew may begin without a slow rank
with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, *training)
    for step in trainer.steps(job.UPDATES):
        if step.position in (2, 4):
            wait_at(step.position)
        job.backward(trainer.model, step.shard(job.batch(step.position)))
