"""What a script for torch's DistributedDataParallel uses, for ranks that may die: `import coxless.distributed as dist`.

The functions have the names that they have in torch.distributed. They speak of the ranks that take part now.
docs/how-to/port-a-loop.md shows a script before and after.
"""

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
