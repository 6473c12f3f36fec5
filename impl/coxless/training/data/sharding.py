"""Chooses each rank's samples as a pure function of the global step, so that faults do not change the data."""

import hashlib
from functools import lru_cache

import torch
from torch import Tensor


def generator(seed: int, *parts: int | str, device: torch.device | str = "cpu") -> torch.Generator:
    """Returns a torch.Generator seeded only by the arguments: equal ones draw alike on every rank and at every retry.

    `parts` are labels that are hashed with `seed`: for dropout or augmentation, give `step.position` and `step.index`.
    `device` is the device of the tensors that are drawn with the generator.
    """
    return torch.Generator(device).manual_seed(seed_of(seed, *parts))


def seed_of(seed: int, *parts: int | str) -> int:
    """Returns a 63-bit seed, hashed from `seed` and the labels `parts`. It is the same in every process."""
    name = repr((seed, *parts)).encode()
    return int.from_bytes(hashlib.sha256(name).digest()[:8], "big") >> 1


def batch_at(position: int, *, samples: int, batch_size: int, seed: int = 0) -> Tensor:
    """Returns the dataset indices of the global batch for global step `position`, counted from 0.

    `samples` is the dataset's length. The batches are slices of one endless stream: a random permutation of the indices
    for each epoch, determined by `seed`. A batch may span epochs, so that each epoch uses every sample exactly once,
    whatever the batch size. Raises ValueError if `position` is negative, or `samples` or `batch_size` is below 1.
    """
    if position < 0 or samples < 1 or batch_size < 1:
        raise ValueError(f"position {position}, samples {samples} and batch_size {batch_size} do not describe a batch")
    numbers = numbers_in(range(position * batch_size, (position + 1) * batch_size), samples=samples, seed=seed)
    return torch.tensor(numbers)


def numbers_in(places: range, *, samples: int, seed: int) -> list[int]:
    """Returns the dataset indices at offsets `places` of the training's endless order of samples.

    That order is one random permutation of `range(samples)` for each epoch, determined by `seed`.
    """
    numbers: list[int] = []
    while missing := len(places) - len(numbers):
        number, offset = divmod(places.stop - missing, samples)
        numbers += _order(seed, number, samples)[offset : offset + missing].tolist()
    return numbers


def places_of(length: int, index: int, size: int, *, first: int = 0) -> range:
    """Returns the sample offsets of rank number `index` of `size` ranks, in a global batch of `length` samples.

    The batch begins at offset `first`. It is split as `shard` does: consecutive parts that differ by at most 1 sample.
    """
    each, longer = divmod(length, size)
    first += index * each + min(index, longer)
    return range(first, first + each + (index < longer))


def shard(batch: Tensor, index: int, size: int) -> Tensor:
    """Splits `batch` along dimension 0 into `size` consecutive parts, and returns that of participant `index`.

    The lengths of the parts differ by at most one. They may be 0. Raises ValueError unless 0 <= `index` < `size`.
    """
    if not 0 <= index < size:
        raise ValueError(f"index {index} is not within 0..{size - 1}")
    return batch.tensor_split(size)[index]


@lru_cache(maxsize=2)
def _order(seed: int, number: int, samples: int) -> Tensor:
    return torch.randperm(samples, generator=generator(seed, "pass", number), device="cpu")
