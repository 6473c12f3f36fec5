"""The training loop of naive.py, written with `coxless.join`. It passes the property tests.

coxless hypothesis --code examples/own_code/with_coxless.py:train --crashes 1 --restarts 1
"""

import time
from collections.abc import Iterator

import coxless

from torch.distributed import Store


def train(store: Store, rank: int, world_size: int) -> Iterator[tuple[int, list[int]]]:
    with coxless.join(store, rank=rank, world_size=world_size) as crew:
        for iteration in crew.iterations():
            yield iteration.number, [member.rank for member in iteration.participants]
            time.sleep(0.1)  # the training step
