"""Data-parallel training that survives the death of ranks. It runs on a crew, which `coxless.join` returns.

`DataParallel` does the whole step (average, vote, advance, apply or retry); its building blocks can be used on their
own: abortable process groups (`open_group`), averaging (`average_gradients`), the state transfer (`broadcast_state`),
sharding (`shard`).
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
