"""Data-parallel training that survives the death of ranks. It runs on a crew, which `coxless.join` returns.

`DataParallel` (trainer.py) makes each optimizer step a transaction: the ranks that continue all apply it, or all roll
it back. One step on one rank, with the function in `driver/` for each part:

    for step in trainer.steps(total):
        # begin        step_effects.begin      Clear the gradients, snapshot the state, and seed the RNGs.
        # body         your code               During backward(), hooks start to all-reduce finished buckets.
        loss(model(x[step.shard(batch)])).backward()
        # all-reduce   step_effects.reduce     Finish the average. If a rank has died, it fails instead of hanging.
        # vote         crew_effects.vote       Vote yes if the all-reduce has succeeded here, and otherwise no.
        # advance      Crew.advance            In the same call, agree on the result and on the next step's ranks.
        # then either
        # apply        step_effects.apply      It is committed: step the optimizer and the scheduler.
        # or
        # roll back    step_effects.roll_back  It is not: restore the snapshot, and repeat the same global step.

The optimizer waits for the vote because a collective can succeed on some ranks and fail on others. At the start, after
a failure and when the ranks change, two more parts come before the step:

    # rendezvous   crew_effects.meet   Create a new process group.
    # sync         handover.sync       Send the training state to the ranks that lack it.

The pure function `machine.steps.transition` chooses the next part, and `Driver._run` performs it.

    step.py      `Step`, which the loop body gets; reports.py has the numbers that it reports
    group/       abortable process groups and their collectives
    update/      the gradient average, overlapped with the backward pass
    state/       the training state: its snapshot, its rollback, and its transfer to joining ranks
    divergence/  checks that all ranks have the same weights
    health/      evicts a rank that is alive, but hangs or cannot be reached
    sharded/     a model that is sharded over the ranks of each host
    restart/     checkpoints and SIGTERM
    data/        sharding and loading, by the global step

`open_group`, `average_gradients`, `broadcast_state` and `shard` also work in a loop of your own. docs/training.md is
the guide, and docs/limits.md has the limits.
"""

from coxless._internal.state.values import Values
from coxless._internal.trees.packing import pack, unpack
from coxless.errors import (
    AttemptsFailedError,
    CheckpointError,
    CollectiveError,
    CorruptStateError,
    DivergedError,
    IncompleteSumError,
    LoopRuleError,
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
from coxless.training.restart.export import whole_weights
from coxless.training.sharded.clipping import clip_grad_norm_
from coxless.training.state.transfer import broadcast_state
from coxless.training.trainer import DataParallel, Step

__all__ = [
    "AttemptsFailedError",
    "Background",
    "Batches",
    "CheckpointError",
    "CollectiveError",
    "CorruptStateError",
    "DataParallel",
    "DivergedError",
    "EpochGroup",
    "IncompleteSumError",
    "LoopRuleError",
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
    "clip_grad_norm_",
    "generator",
    "open_group",
    "pack",
    "shard",
    "unpack",
    "whole_weights",
]
