"""Exports the checkpoint of a sharded model as unsharded weights."""

import logging
import os
from pathlib import Path
from typing import Any

import torch

from coxless.errors import CheckpointError
from coxless.storage.objects import Url, locate
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.sharded.checkpoints import ShardCheckpoints
from coxless.training.sharded.state import SHARD

logger = logging.getLogger(__name__)


def whole_weights(folder: str | os.PathLike[str]) -> dict[str, Any]:
    """Merges the shards of a sharded model's checkpoint, and returns a state dict for the unsharded model.

    It takes the newest complete checkpoint: all its shards are readable, from the same update, and without NaN in their
    trained weights.

    It runs in a single process, and needs no process group. The tensors are on the CPU. Besides them it holds one shard
    of the training state at a time.

    Args:
        folder: The path or URL that `DataParallel` got as `checkpoint`.

    Raises:
        CheckpointError: The folder has no complete checkpoint of a sharded model, or cannot be read.
    """
    place: Path | Url = locate(folder)
    sizes = Checkpoints(place).shard_counts()
    found = [(position, size) for size in sizes for position in ShardCheckpoints(place, 0, size).positions()]
    for position, size in sorted(found, reverse=True):
        if (weights := _joined([ShardCheckpoints(place, index, size) for index in range(size)], position)) is not None:
            return weights
        logger.warning("the checkpoint of position %d in %s is not whole, and is passed over", position, place)
    raise CheckpointError(f"{place} has no whole checkpoint of a sharded model: give the folder above the shard-* ones")


def _joined(shards: list[ShardCheckpoints], position: int) -> dict[str, Any] | None:
    weights: dict[str, Any] = {}
    stamps = set()
    for each in shards:
        if (state := each.read(position)) is None:
            return None
        stamps.add(state[SHARD]["stamp"])
        for name, shard in state["model"].items():
            if (cut := state[SHARD]["cuts"].get(name)) is None:
                weights.setdefault(name, shard)
                continue
            if name not in weights:
                weights[name] = torch.empty(cut[0], dtype=shard.dtype, device="cpu")
            weights[name][tuple(slice(at, at + n) for at, n in zip(cut[1], shard.shape, strict=True))] = shard
        del state
    return weights if len(stamps) == 1 else None
