"""Ranks with other samples have other fingerprints, and ranks with the same samples never have."""

import random
from pathlib import Path

import numpy
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, StackDataset, Subset, TensorDataset, random_split

from coxless._internal.state.dataset_fingerprint import dataset_fingerprint, differ


class Own(Dataset):
    def __init__(self, length=60, **attributes):
        self.length = length
        vars(self).update(attributes)

    def __len__(self):
        return self.length

    def __getitem__(self, number):
        pytest.fail("a sample was loaded")  # no Exception, so nothing swallows it


class Caching(Own):
    def __getitem__(self, number):
        self.counts[number] += 1
        return self.load(number)

    def load(self, number):
        self.data[number] = "text"
        self.images[number].copy_(X[number])


def seeded(seed):
    return torch.Generator().manual_seed(seed)


def order(rank, length=60):
    return torch.randperm(length, generator=seeded(rank))


def split(rank):
    return random_split(Own(80), [60, 20], seeded(rank))[0]


def files(rank, pattern="/data/{}.png"):
    return [pattern.format(number) for number in order(rank).tolist()]


def cycle(rank):
    dataset = Own(files=files(rank))
    dataset.dataset = dataset
    return dataset


X = torch.randn(60, 50, generator=seeded(9))
DIFFERENT = {
    "random_split": split,
    "indices in an array": lambda rank: Subset(Own(), order(rank).numpy()),
    "shards": lambda rank: Subset(Own(10**12), range(rank, 10**12, 4)),
    "nested": lambda rank: Subset(ConcatDataset([Own(), StackDataset(x=split(rank))]), range(100)),
    "order of parts": lambda rank: ConcatDataset([Own(10 + rank), Own(10 - rank)]),
    "shuffled floats": lambda rank: TensorDataset(X[order(rank)]),
    "floats in a narrow range": lambda rank: TensorDataset(300 + X[order(rank)]),
    "scaled floats": lambda rank: TensorDataset(X * 255**rank),
    "shuffled labels": lambda rank: TensorDataset(X.to_sparse(), order(rank)),
    "images with a blank border": lambda rank: TensorDataset(
        torch.nn.functional.pad(torch.rand(512, 4, 4, generator=seeded(rank)), (2, 2, 2, 2))
    ),
    "huge": lambda rank: TensorDataset(order(rank).expand(10**12, 60)),
    "list of pairs": lambda rank: [(row, 0) for row in X[order(rank)]],
    "wrapper": lambda rank: Own(base=split(rank), transform=object()),
    "own indices": lambda rank: Own(indices=order(rank)),
    "file list": lambda rank: Own(image_paths=list(map(Path, files(rank)))),
    "file array": lambda rank: Own(files=numpy.array(files(rank))),
    "ImageFolder": lambda rank: Own(samples=[(name, 0) for name in files(rank)]),
    "payload": lambda rank: Own(payload=TensorDataset(X[order(rank)])),
    "template": lambda rank: Own(template_files=files(rank)),
    "any tensor": lambda rank: Own(x=X[order(rank)]),
    "texts": lambda rank: Own(prompts=[f"say {number} twice" for number in order(rank).tolist()]),
    "records": lambda rank: Own(rows=[{"label": number} for number in order(rank).tolist()]),
    "beside a cache": lambda rank: Caching(images=X, labels=order(rank)),
    "cycle": cycle,
    "told": lambda rank: Own(coxless_fingerprint=f"v{rank}"),
}
SAME = {
    "folder": lambda rank: Own(files=files(0, f"/scratch/{rank}/{{}}.png")),
    "rank in the names": lambda rank: Own(files=files(0, f"/data/{rank}-{{}}-{rank}.png")),
    "type of the indices": lambda rank: Subset(Own(), order(0).tolist() if rank else order(0)),
    "generator, device, handle": lambda rank: Own(rng=random.Random(), device=f"cuda:{rank}", fds=[rank] * 3),
    "caches and counters": lambda rank: Caching(
        data=[f"text {n}" if rank else None for n in range(60)], images=X * rank, counts=order(rank), calls=rank
    ),
    "declared": lambda rank: Own(cache=TensorDataset(X * rank), asked=order(rank), not_carried=("cache", "asked")),
    "noise of its own": lambda rank: Own(noise=TensorDataset(order(rank, 7))),
    "rounding": lambda rank: TensorDataset(X / 3 if rank else X * (1 / 3), (X.double() if rank else X).softmax(1)),
    "layout": lambda rank: TensorDataset(X.T.contiguous().T if rank else X),
    "NaN": lambda _: TensorDataset(X.log(), X / 0),
    "turned off": lambda rank: Own(files=files(rank), coxless_fingerprint=""),
}


@pytest.mark.parametrize("kind", DIFFERENT)
def test_other_samples_or_another_order_give_another_fingerprint(kind):
    first, again, other = (dataset_fingerprint(DIFFERENT[kind](rank)) for rank in (0, 0, 1))
    assert first == again and differ(first, other)


def test_a_fingerprint_that_release_0_8_0_has_stored_fits_the_same_dataset_and_no_other():
    stored = "b7059c4f"
    assert not differ(stored, dataset_fingerprint(Own(files=files(0), payload=X)))
    assert not differ("", dataset_fingerprint(Own(payload=X)))
    assert differ(stored, dataset_fingerprint(Own(files=files(1), payload=X)))


@pytest.mark.parametrize("kind", SAME)
def test_what_a_rank_may_have_of_its_own_does_not_count(kind):
    assert dataset_fingerprint(SAME[kind](0)) == dataset_fingerprint(SAME[kind](1))


@pytest.mark.parametrize("dataset", [Own(), object(), [], [{"a": 1}], TensorDataset(torch.empty(3, device="meta"))])
def test_the_fingerprint_is_empty_where_nothing_can_be_told(dataset):
    assert dataset_fingerprint(dataset) == ""


def test_no_random_number_is_drawn():
    datasets = [make(0) for make in DIFFERENT.values()]
    before = torch.get_rng_state().tolist(), random.getstate(), numpy.random.get_state()[2]
    list(map(dataset_fingerprint, datasets))
    assert (torch.get_rng_state().tolist(), random.getstate(), numpy.random.get_state()[2]) == before
