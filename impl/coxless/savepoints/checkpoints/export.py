"""Reads the weights of a checkpoint from its slots, for `coxless export`. So it unpickles nothing."""

import logging
from collections.abc import Mapping
from functools import partial

import torch
from torch import Tensor

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import listing
from coxless.savepoints.checkpoints.bases import SlotWithBase, StoredBases
from coxless.savepoints.checkpoints.catalogue import slots_of
from coxless.savepoints.checkpoints.rollbacks import chosen
from coxless.savepoints.checkpoints.weights import Whole, states_of, union_of
from coxless.savepoints.slots import Reader, tensor_of
from coxless.storage import rollbacks
from coxless.storage.exports import LazyTensor
from coxless.storage.files import Place

logger = logging.getLogger(__name__)


def weights_of(folder: Place, request: str) -> tuple[str, dict[str, LazyTensor]]:
    """Return the name and the weights of the checkpoint that `request` names, or else of the newest sound one.

    Raises CheckpointError if there is none, and OSError if the storage fails.
    """
    state, bases = rollbacks.latest(rollbacks.read(folder)), StoredBases(folder)
    found = [each for step in listing.steps_in(folder) for each in step.checked().found.values()]
    try:
        candidates = [chosen(request, found, state)] if request else [e for e in found if e.name not in state.set_aside]
    except ValueError as error:
        raise CheckpointError(f"{folder} has no checkpoint {request!r}: {error}") from None
    for each in sorted(candidates, key=lambda each: each.order, reverse=True):
        flaw, is_sound = listing.integrity(each, partial(listing.damage_of_base, bases), verify=True)
        if is_sound and (manifest := each.manifest):
            if request or not manifest.non_finite.nans:
                break
            flaw = "it has NaN weights"
        logger.warning("the checkpoint %s is passed over: %s", folder / each.name, flaw)
    else:
        raise CheckpointError(f"{folder} has no such whole checkpoint. 'coxless checkpoints' lists what is there")
    slots = {
        rank: SlotWithBase(each.step.path / name, manifest.files[name].size, each.saved.number, bases)
        for rank, name in slots_of(manifest.parts).items()
    }
    states, left_out = states_of(slots)
    for key, reason in left_out.items():
        raise CheckpointError(f"the shards of {key!r} in {each.location} cannot be merged: {reason}")
    if any("model-rank" in name for name in manifest.weights):
        logger.warning("the ranks have different weights, and those of the lowest are taken. %s has all", each.location)
    return each.name, {
        key: LazyTensor(getattr(torch, whole.dtype), tuple(whole.shape), partial(_merged, slots, whole))
        for key, whole in union_of(states).items()
    }


def _merged(slots: Mapping[int, Reader], whole: Whole) -> Tensor:
    tensor = torch.empty(whole.shape, dtype=getattr(torch, whole.dtype), device="cpu")
    for block in whole.blocks:
        place = tuple(slice(at, at + size) for at, size in zip(block.offsets, block.sizes, strict=True))
        tensor[place] = block.cut(tensor_of(slots, block.stored))
    return tensor
