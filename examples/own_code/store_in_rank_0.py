"""A job that ends with a barrier, on a store in the process of rank 0, and its repair.

Rank 0 can leave the last barrier and exit while another rank has yet to wait there. That rank then finds no store.

    coxless hypothesis --code examples/own_code/store_in_rank_0.py:train --store-in-rank-0
    coxless hypothesis --code examples/own_code/store_in_rank_0.py:leaves_last --store-in-rank-0
"""

import time
from collections.abc import Iterator

from torch.distributed import Store

STEPS = 30


def train(store: Store, rank: int, world_size: int) -> Iterator[int]:
    for step in range(STEPS):
        yield step
        time.sleep(0.1)  # the training step
        if store.add(f"{step}/arrived", 1) == world_size:
            store.set(f"{step}/open", "")
        store.wait([f"{step}/open"])


def leaves_last(store: Store, rank: int, world_size: int) -> Iterator[int]:
    """The repair: each rank signs off with a write that needs no reply, and rank 0 waits for all of them."""
    yield from train(store, rank, world_size)
    store.set(f"left/{rank}", "")
    if rank == 0:
        store.wait([f"left/{each}" for each in range(world_size)])
