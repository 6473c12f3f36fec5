"""What the scripts share: a model with dropout and BatchNorm, and data that is augmented at random."""

import random

import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

X = torch.randn(61, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1, keepdim=True)
VALID, TEST = TensorDataset(X[30:47], Y[30:47]), TensorDataset(X[47:], Y[47:])


class Noisy(Dataset):
    def __len__(self):
        return 30

    def __getitem__(self, number):
        return X[number] + 0.01 * random.random(), Y[number]


def build(rank):
    torch.manual_seed(rank)
    random.seed(rank)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.2), nn.Linear(8, 1))


def squared_error(model, x, y):
    return (model(x) - y).square().sum()


def log(line):
    with open("train.log", "a") as file:
        print(line, file=file)
