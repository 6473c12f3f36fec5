"""What a script for torch's DistributedDataParallel uses, for ranks that may die: `import coxless.distributed as dist`.

The functions have the names that they have in torch.distributed. They speak of the ranks that take part now.
docs/how-to/training.md shows a script before and after.
"""

from typing import TYPE_CHECKING

import torch.distributed
from torch.distributed import ReduceOp

from coxless.distributed.data_parallel import DistributedDataParallel
from coxless.distributed.loader import DistributedSampler, TrainingLoader
from coxless.distributed.process_group import (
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
