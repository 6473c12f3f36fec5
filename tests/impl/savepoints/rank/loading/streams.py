"""Streams of `datasets`, and a script that resumes one again and again. The reference is the script without coxless."""

import multiprocessing
import random

import pytest
import torch

from coxless._internal.trees import generators
from tests.impl.savepoints.rank.loading import scripts as s

datasets = pytest.importorskip("datasets", reason="datasets is not installed")


class Reads:
    """Counts the rows that all processes take from the sources."""

    not_carried = ("count",)

    def __init__(self):
        self.count = multiprocessing.Value("q")

    def add(self, rows):
        with self.count.get_lock():
            self.count.value += rows


READS = Reads()


def _rows(shards):
    for shard in shards:
        for number in shard:
            READS.add(1)
            yield number, {"n": number}


def _tables(shards):
    import pyarrow as pa

    for shard in shards:
        for start in range(0, len(shard), 7):
            READS.add(len(numbers := shard[start : start + 7]))
            yield numbers[0], pa.table({"n": numbers})


def source(shards=60, rows=10, *, arrow=False, first=0):
    library = datasets.iterable_dataset
    ranges = {"shards": [range(first + rows * each, first + rows * each + rows) for each in range(shards)]}
    if not arrow:
        return datasets.IterableDataset(library.ExamplesIterable(_rows, ranges))
    info = datasets.DatasetInfo(features=datasets.Features(n=datasets.Value("int64")))
    return datasets.IterableDataset(library.ArrowExamplesIterable(_tables, ranges), info)


def shuffled(**options):
    return source(**options).shuffle(seed=1, buffer_size=8)


def augmented(row):
    return {"n": row["n"] + random.random()}


def masking(rows):
    return {"n": torch.tensor([row["n"] for row in rows], dtype=torch.float64) + torch.rand(())}


def run(make, faults=None, warnings=None, epochs=2, **ranks):
    """Returns what the steps see, and the rows that each resume reads. faults: after these batches of each epoch."""
    s.seed(0)
    loader, seen, reads = make(), [], []
    cursor = None if faults is None else s.cursor_of(loader, warnings=warnings, **ranks)
    for epoch in range(epochs):
        getattr(loader if hasattr(loader, "set_epoch") else loader.dataset, "set_epoch", int)(epoch)
        batches = cursor.begin() if cursor else iter(loader)
        while (batch := next(batches, None)) is not None:
            seen.append(s.row(loader, batch["n"]))
            if cursor and cursor.consumed in faults:
                state, drawn = s.sent(cursor.state_dict()), generators.capture()
                cursor.close()
                s.seed(0)
                cursor = s.cursor_of(loader := make(), warnings=warnings, **ranks)
                generators.restore(drawn)
                before, batches = READS.count.value, cursor.begin(state)
                reads.append(READS.count.value - before)
    if cursor:
        cursor.close()
    return seen, reads
