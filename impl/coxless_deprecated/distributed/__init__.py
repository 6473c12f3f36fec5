"""A fault-tolerant stand-in for torch.distributed in DDP scripts: `import coxless.distributed as dist`.

The functions have the names that they have in torch.distributed. They refer to the ranks that take part now.
It is deprecated: docs/upgrade.md shows the same script with `coxless.track`.

When a rank dies, the others wait for its restart: in `backward()`, in `all_reduce`, or at the end of the epoch. It gets
the state and continues in the middle of their epoch, so the result stays the same bit for bit. After
`--rejoin-timeout` they go on without it, and the loader repeats the batches of the dropped update.

- **Batches.** `TrainingLoader` takes the global batch size. Skip a batch on all ranks or on none. To look at a sample,
  take `loader.dataset[0]`. A fault shifts the count of `enumerate(loader)`, and not `loader.number`.
- **State.** Give `DistributedDataParallel` everything that changes and has a `state_dict`, and `model.keep` every
  variable that lasts. Other variables are reset on a restarted rank.
- **The top of an epoch** runs again on a restarted rank. What it does to hyperparameters, schedulers, buffers and kept
  values counts once. Change no weights there.
- **Sums.** `all_reduce` works between `backward()` and `model.step()`, after the batches, and after the epochs. It
  returns the true sum, or raises IncompleteSumError if a rank stays away; `coxless run` then restarts the others from
  the rescued state. To go on without a restart, use `with model.attempt():` and `model.evaluate`.
- **Rank 0** is the longest-serving rank. If it dies after the batches or after the epochs, its next process runs that
  code again. With `model.once`, another rank takes over if it stays away. A restarted rank is not rank 0 in code that
  all have completed, so it overwrites no file there.
- **Code between** `model.step()` **and the next batch** is not run again. If it raises on all ranks, their state is
  torn, and the job goes on from its last checkpoint.
- **Stopping early.** A `break` out of the epochs stops the job if all ranks take it. There is one such loop: begin
  another phase inside it. After a `break` out of the batches, leave the epochs too, and evaluate after them.
- **Checkpoints.** The position in messages and in `coxless run --checkpoint` counts batches, and one more for each
  epoch. Write a checkpoint of your own under another name, and rename it: a restarted rank may read it at any time.
- **Other functions** of torch.distributed are missing: leave `barrier()` out. A library that calls them itself, such as
  torchmetrics, sees a single process. Combine its results with `all_reduce`.
- **Sharded models** and crews of hosts are not supported.

A variable that adds up the training loss lacks batches on a restarted rank. Sum over the ranks in each update instead,
and keep the total::

    kept = model.keep(loss=0.0)
    for epoch in model.epochs(start, EPOCHS, loader):
        kept.loss = 0.0
        for x, y in loader:
            loss = criterion(model(x), y)
            loss.backward()
            total = loss.detach() * len(x)
            dist.all_reduce(total)
            kept.loss += total.item() / len(loader.dataset)
            model.step()
            optimizer.zero_grad()
        scheduler.step(kept.loss)
"""

from typing import TYPE_CHECKING

import torch.distributed
from torch.distributed import ReduceOp

from coxless_deprecated.distributed.data_parallel import DistributedDataParallel
from coxless_deprecated.distributed.loader import DistributedSampler, TrainingLoader
from coxless_deprecated.distributed.process_group import (
    all_reduce,
    destroy_process_group,
    get_rank,
    get_world_size,
    init_process_group,
)

__all__ = [
    "DistributedDataParallel",
    "DistributedSampler",
    "ReduceOp",
    "TrainingLoader",
    "all_reduce",
    "destroy_process_group",
    "get_rank",
    "get_world_size",
    "init_process_group",
]

if not TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> object:
        told = f"module {__name__!r} has no attribute {name!r}"
        if not name.startswith("_") and hasattr(torch.distributed, name):
            told += (
                ". Of the collectives it has only all_reduce. The ranks meet at the end of each epoch, so leave a "
                "barrier out, or have them wait for one rank by model.once()"
            )
        raise AttributeError(told)
