"""Plain torch on one rank, with `async_save` and its `DefaultStager`, whose copies overlap the next step's passes.

The stager of torch 2.11 frees its page-locked memory after each checkpoint, so that each costs what the first does.
Here it keeps that memory, as in torch 2.16.
"""

import itertools
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint import async_save
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

from bench.gpu.work import Updates, Work


def train(work: Work) -> Updates:
    stager = DefaultStager(StagingOptions(use_pinned_memory=work.on_gpu, use_non_blocking_copy=work.on_gpu))
    stager._state_dict_stager.close = lambda: None
    saving: Any = None
    work.await_checkpoint = lambda: saving and saving.upload_completion.result()
    for position in itertools.count(1):
        work.backward(work.forward(work.model))
        work.clip()
        if saving:
            saving.staging_completion.result()
        work.optimizer.step()
        work.optimizer.zero_grad()
        if position % work.place.interval == 0:
            work.await_checkpoint()
            work.synchronize()  # the stager's stream does not wait for the update
            state = {"model": work.model.state_dict(), "optimizer": work.optimizer.state_dict()}
            folder = Path(work.place.folder, "checkpoints")
            saving = async_save(state, checkpoint_id=folder, async_stager=stager, no_dist=True)
        yield 1
