"""Loaders of many kinds, and a script that runs over one with and without a cursor."""

import random

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    Sampler,
    get_worker_info,
)

from coxless._internal.trees.packing import pack, unpack
from coxless.savepoints.rank.loading.cursor import resumable

EPOCHS = 3


def seed(number):
    torch.manual_seed(number)
    random.seed(number)
    np.random.seed(number)


def noise():
    return torch.rand(()).item() + random.random() + np.random.normal()


def own(number=5):
    return torch.Generator().manual_seed(number)


class Plain(Dataset):
    def __init__(self, length=11):
        self.length = length
        self.loaded = []

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.loaded.append(index)
        return torch.tensor(index)


class Augmented(Plain):
    def __init__(self, length=11):
        super().__init__(length)
        self.transforms = [{"rng": np.random.default_rng(1)}]

    def __getitem__(self, index):
        worker = get_worker_info()
        extra = worker.id + worker.seed % 7 if worker else 0
        return torch.tensor(index, dtype=torch.float64) + 100 * extra + noise() + self.transforms[0]["rng"].random()


class Stream(IterableDataset):
    """The second worker has fewer samples than the first."""

    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        worker = get_worker_info()
        samples = list(range(3 if worker and worker.id else 7))
        random.shuffle(samples)
        for sample in samples:
            yield 100 * self.passes + sample + noise()


class StreamWithState(IterableDataset):
    def __init__(self):
        self.place = self.read = 0

    def __iter__(self):
        worker = get_worker_info()
        while self.place < (3 if worker and worker.id else 7):
            self.place += 1
            self.read += 1
            yield self.place + noise()
        self.place = 0

    def state_dict(self):
        return {"place": self.place}

    def load_state_dict(self, state):
        self.place = state["place"]


class Buffered(IterableDataset):
    """Its order depends on all that the model has drawn between its batches."""

    def __iter__(self):
        buffer = list(range(6))
        for sample in range(6, 18):
            buffer.append(sample)
            yield buffer.pop(random.randrange(len(buffer)))


class Remembering(IterableDataset):
    """It changes a list within a pass, and a number after its last sample."""

    def __init__(self):
        self.stages = [{"order": list(range(6)), "offset": 0.5}]

    def __iter__(self):
        stage = self.stages[0]
        for _ in range(6):
            random.shuffle(stage["order"])
            yield stage["order"][0] + stage["offset"]
        stage["offset"] += 10 + noise()


class Long(IterableDataset):
    place, read = 0, None

    def __iter__(self):
        while self.place < 220:
            next(self.read)
            self.place += 1
            yield self.place - 1

    def state_dict(self):
        return {"place": self.place}

    def load_state_dict(self, state):
        self.place = state["place"]


class Twice(IterableDataset):
    def __init__(self, stream):
        self.stream = stream

    def __iter__(self):
        yield from self.stream
        yield from self.stream

    def state_dict(self):
        return self.stream.state_dict()

    def load_state_dict(self, state):
        self.stream.load_state_dict(state)


class Balanced(DistributedSampler):
    def __iter__(self):
        weights = 1 + 14 * (torch.arange(len(self.dataset)) < 2).float()
        drawn = torch.multinomial(weights, self.total_size, True, generator=own(self.epoch))
        return iter(drawn.tolist()[self.rank :: self.num_replicas])


class Lazy(Sampler):
    """Draws from the global generator all through the pass, between the draws of the model."""

    def __iter__(self):
        for chunk in range(4):
            yield from (3 * chunk + torch.randperm(3)).tolist()


class Counting(Sampler):
    """Nobody calls set_epoch: it counts its passes."""

    def __init__(self):
        self.calls = 0

    def __iter__(self):
        self.calls += 1
        return iter(torch.randperm(11, generator=own(self.calls)).tolist())


class Doubling(DataLoader):
    def __iter__(self):
        for batch in super().__iter__():
            yield batch
            yield batch + noise()


def batches_of(sampler):
    return BatchSampler(sampler, 2, drop_last=False)


def cursor_of(loader, rank=0, size=1, full_size=None, warnings=None):
    def warn(message, *arguments):
        assert warnings is not None, message % arguments
        if message % arguments not in warnings:
            warnings.append(message % arguments)

    return resumable(loader, rank=rank, size=size, full_size=full_size or size, warn=warn)


def sent(tree):
    return unpack(*pack(tree))


def after(batches, loader, **options):
    cursor = cursor_of(loader, **options)
    rest = cursor.begin()
    for _ in range(batches):
        next(rest)
    return sent(cursor.state_dict())


def set_epoch(loader, epoch):
    if isinstance(sampler := getattr(loader, "sampler", loader), DistributedSampler):
        sampler.set_epoch(epoch)


def row(loader, batch):
    """What a step sees: its batch, what the model draws, and what accelerate tells it."""
    return torch.as_tensor(batch).tolist(), noise(), getattr(loader, "end_of_dataloader", None)


def unmodified(make, stop=None):
    seed(0)
    loader, rows = make(), []
    for epoch in range(EPOCHS):
        set_epoch(loader, epoch)
        for number, batch in enumerate(loader, start=1):
            rows.append(row(loader, batch))
            if number == stop:
                break
    return rows


def tracked(make, savepoint=None, stop=None, warnings=None):
    """Returns the rows, and a savepoint for each place: before a pass, and before each `next`."""
    seed(0)
    loader, savepoints = make(), []
    cursor = cursor_of(loader, warnings=warnings)
    first, rows, state, within = 0, [], None, False
    if savepoint:
        first, rows, state, within, (of_torch, of_python, of_numpy) = savepoint
        rows = list(rows)
        cursor.load_state_dict(state)
        torch.set_rng_state(of_torch)
        random.setstate(of_python)
        np.random.set_state(of_numpy)

    def save(epoch, within):
        generators = torch.get_rng_state(), random.getstate(), np.random.get_state()
        savepoints.append((epoch, list(rows), sent(cursor.state_dict()), within, generators))

    for epoch in range(first, EPOCHS):
        if not within:
            save(epoch, False)
        set_epoch(loader, epoch)
        batches, within = cursor.begin(state if within else None), False
        save(epoch, True)
        for batch in batches:
            rows.append(row(loader, batch))
            if cursor.consumed == stop:
                break
            save(epoch, True)
        del batches
    cursor.close()
    return rows, savepoints
