"""What the scripts beside this file learn. Its lines are no points of a differential test."""

import os

import torch
from torch import nn
from torch.utils.data import TensorDataset

BATCH = 12  # five batches, and the last has 11 samples: no number of ranks divides it


def datasets() -> list[TensorDataset]:
    """For training, validation and test. The labels are noisy, so that the model soon overfits."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(59 + 17 + 13, 6, generator=generator)
    y = (x[:, 0] + x[:, 1] + torch.randn(len(x), generator=generator) > 0).long()
    return [TensorDataset(*part) for part in zip(x.split([59, 17, 13]), y.split([59, 17, 13]), strict=True)]


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.3), nn.Linear(16, 2))


def save(thing: object, path: str) -> None:
    torch.save(thing, f"{path}.{os.getpid()}")
    os.replace(f"{path}.{os.getpid()}", path)


def log(line: str) -> None:
    with open("train.log", "a") as file:
        print(line, file=file)
