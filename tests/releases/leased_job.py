"""The training of `job.py`, which stands still after its checkpoint, so that `capture.py` can kill it there."""

import signal
from datetime import timedelta

import coxless
from coxless.training import DataParallel

# isort: split
import job
import torch

SHORT = {"heartbeat_interval": timedelta(seconds=0.5), "heartbeat_timeout": timedelta(seconds=4)}
"""The leases last as long as this timeout, and a test waits for them to expire."""

with coxless.join_from_env(min_ranks=2, **SHORT) as crew:
    trainer = DataParallel(crew, *job.build(), checkpoint="checkpoints", every=job.UPDATES)
    for step in trainer.steps(job.UPDATES + 2):
        if (step.position, crew.rank) == (job.UPDATES, 0):
            torch.save(trainer.state_dict(), "state_dict.pt")
        while step.position > job.UPDATES:  # a step later, the checkpoint of that state has been started
            signal.pause()
        job.backward(trainer.model, step.shard(job.batch(step.position)))
