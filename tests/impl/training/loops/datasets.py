"""Datasets and steps for the tests of loading."""

import os
import random
from collections.abc import Iterator
from typing import Any

import numpy
import torch
from torch.utils.data import Dataset, IterableDataset

from coxless.training import Step
from tests.impl.training.ranks import Iteration, Member

SAMPLES, BATCH = 50, 8


class Numbers(Dataset[Any]):  # type: ignore[misc]  # torch's types are not followed
    """Each sample is its number. Notes what was asked for."""

    def __init__(self) -> None:
        self.asked: list[int] = []

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, number: int) -> torch.Tensor:
        self.asked.append(number)
        return torch.tensor(number)


class Images(Dataset[Any]):  # type: ignore[misc]  # torch's types are not followed
    """Each sample is a dictionary, with random numbers of each kind, as an augmentation would use them."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, number: int) -> dict[str, Any]:
        return {
            "number": number,
            "random": torch.tensor([torch.rand(()).item(), random.random(), numpy.random.rand()]),
            "worker": os.getpid(),
        }


class Stream(IterableDataset[Any]):  # type: ignore[misc]  # torch's types are not followed
    """The numbers from 0 on. Counts how many were read."""

    def __init__(self, length: int = 10**9) -> None:
        self.length, self.read = length, 0

    def __iter__(self) -> Iterator[int]:
        for number in range(self.length):
            self.read += 1
            yield number


def step_at(position: int, index: int = 0, size: int = 1) -> Step:
    """A step at which `size` ranks take part."""
    members = tuple(Member(rank, 1, "x") for rank in range(size))
    return Step(position, Iteration(position + 1, "e", members, index, (True,) * size, True, False))
