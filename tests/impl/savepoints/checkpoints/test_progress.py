"""Reads and writes of checkpoints count their bytes."""

import os
from itertools import count

import torch

from coxless.savepoints.progress import Meter
from tests.impl.savepoints.checkpoints.common import export, newest


def test_a_write_and_a_read_expect_and_count_the_bytes_of_the_slot_files(folder, slot):
    slots, meter = (
        [slot(1, rank, {f"w{rank}": torch.ones(3_000_000 + rank)}) for rank in range(2)],
        Meter(count(0, 2).__next__),
    )
    with meter.transfer("writes", blocks=False):
        path, (write,) = export(folder, slots), meter.long_ones()
    with meter.transfer("reads", blocks=False):
        descriptors, (read,) = newest(folder)[1], meter.long_ones()
    for each in descriptors:
        os.close(each)
    size = sum(each.stat().st_size for each in path.rglob("*.slot"))
    assert (write.done, write.total, read.done, read.total) == (size,) * 4
