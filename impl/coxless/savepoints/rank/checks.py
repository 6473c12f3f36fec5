"""Warns of a training that runs, and is probably not what was meant. Torchrun allows it, so nothing is refused."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import torch.distributed as dist
from torch import Tensor

from coxless._internal.pytorch.c10d import store_of
from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.bits import storage_of
from coxless._internal.trees.pieces import has_nan
from coxless.savepoints._internal.observers import observing
from coxless.savepoints.rank.loops.feeds import Feed

_OTHER_SAMPLES = (
    "The sampler of %r divides a dataset among the ranks that has other samples, or another order, on each rank. So "
    "some samples may come twice and others never, and held-out ones may be trained on. Give random_split and the like "
    "a generator with a fixed seed, and sort lists of files."
)
_NAN = (
    "The training has ended with NaN in the parameter %r. Lower the learning rate, or look for a bad sample or a "
    "faulty device, and delete the checkpoints with NaN to go on from an older one."
)


@observing("compare the datasets of the ranks")
def compare_datasets(feeds: Iterable[Feed], warn: Callable[..., None]) -> None:
    """Warn on one rank if the ranks divide different datasets. It is no collective, since some may have no batch."""
    if not dist.is_initialized() or (size := dist.get_world_size()) == 1:
        return
    for feed in feeds:
        if feed.size == size and (samples := feed.cursor.divided_samples):  # stages of a pipeline may differ
            with suppress(RuntimeError):  # the store may have ended with rank 0
                store, key = store_of(), f"coxless/samples/{feed.name}"
                if store.compare_set(key, "", samples) != samples.encode() and store.add(f"{key}/others", 1) == 1:
                    warn(_OTHER_SAMPLES, feed.name)


@observing("look for NaN in the weights")
def look_for_nan(parameters: Mapping[str, Tensor], warn: Callable[..., None]) -> None:
    """Name the first trained parameter whose local part has a NaN. Infinity can be meant, as in a mask."""
    for name, parameter in parameters.items():
        with suppress(RuntimeError):  # a type without a kernel, or a device that has failed
            if parameter.requires_grad and storage_of(parameter) and has_nan(local(parameter).detach()):
                warn(_NAN, name)
                return
