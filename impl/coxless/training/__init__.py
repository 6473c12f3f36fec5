"""Data-parallel training that survives the death of ranks. It runs on a crew, which `coxless.join` returns.

`DataParallel` does the whole step (average, vote, advance, apply or retry); its building blocks can be used on their
own: abortable process groups (`open_group`), averaging (`average_gradients`), the state transfer (`broadcast_state`),
sharding (`shard`).

docs/limits.md has the silent limits. These show as an error or a wait:

- A rank that dies after the last loop needs `coxless run`, and a checkpoint folder or a state of at most 256 MiB.
  Otherwise the code after the `with` block fails with `UnfinishedJobError`.
- The ranks hold the lease on the checkpoint folder. While the three lowest and the writer are all dead, a second job
  can take the folder, and the first saves nothing more there.
- A hung rank is not evicted if it has the only copy of the state, or after its last loop.
- A link fault that the probes miss, as on InfiniBand, shows only at the collective timeout. The probes need IPv4 or a
  host name, and were tested with three hosts.

On a GPU, a plain step waits for the device three times. With NCCL, `backward()` runs on the training thread, so a model
that spans GPUs loses its parallel backward pass.
"""

from typing import TYPE_CHECKING

import coxless_deprecated as deprecated
from coxless._internal.state.values import Values
from coxless._internal.trees.packing import pack, unpack
from coxless.errors import (
    AttemptsFailedError,
    CheckpointError,
    CollectiveError,
    CollectiveFailed,
    CorruptStateError,
    CrewFinished,
    DivergedError,
    IncompleteSumError,
    NoProgressError,
    PeerUnreachableError,
    StateLostError,
    StateMismatchError,
    StateTransferError,
    TrainingFinishedError,
    UnfinishedJobError,
)
from coxless.training.data.batches import Batches
from coxless.training.data.sharding import batch_at, generator, shard
from coxless.training.group.epoch_group import EpochGroup, open_group
from coxless.training.group.gradients import average_gradients
from coxless.training.group.pending_work import Background
from coxless.training.reports import Reported
from coxless.training.state.transfer import broadcast_state
from coxless.training.trainer import DataParallel, Step

__all__ = [
    "AttemptsFailedError",
    "Background",
    "Batches",
    "CheckpointError",
    "CollectiveError",
    "CollectiveFailed",
    "CorruptStateError",
    "CrewFinished",
    "DataParallel",
    "DivergedError",
    "EpochGroup",
    "IncompleteSumError",
    "NoProgressError",
    "PeerUnreachableError",
    "Reported",
    "StateLostError",
    "StateMismatchError",
    "StateTransferError",
    "Step",
    "TrainingFinishedError",
    "UnfinishedJobError",
    "Values",
    "average_gradients",
    "batch_at",
    "broadcast_state",
    "generator",
    "open_group",
    "pack",
    "shard",
    "unpack",
]

if not TYPE_CHECKING:  # a type checker would accept every name
    __getattr__ = deprecated.getattr_of(__name__)
    __all__ += ["average_buffers"]
