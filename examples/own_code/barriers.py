"""Training loops for the property tests, on the unmodified store barriers of torch and of nvidia-resiliency-ext.

coxless hypothesis --code examples/own_code/barriers.py:torch_barrier --ranks 3

With torch 2.13 and nvidia-resiliency-ext 0.4.1, all four pass 1,000 runs of three ranks with delays. None promises to
let in a restarted rank. This happens with `--crashes 1 --restarts 1`:

- torch's `barrier`: the last rank dies between `add` and `set`. Its successor counts past `world_size`, and all time
  out.
- torch's `synchronize`: the same happens in its closing barrier, and rank 0 times out.
- nvidia's `completion_barrier`: a second arrival raises `BarrierOverflow`.
- nvidia's `iteration_barrier` passes.
"""

from collections.abc import Callable, Iterator
from datetime import timedelta
from importlib import import_module

from torch.distributed import Store
from torch.distributed.elastic.utils.store import barrier, synchronize

TIMEOUT = timedelta(minutes=5)


def loop(store: Store, meet: Callable[[int], object]) -> Iterator[int]:
    """Yield iteration numbers, calling the barrier `meet` before each. A restarted rank resumes from the store."""
    iteration = store.add("iteration", 0)
    while True:
        meet(iteration)
        iteration = int(store.compare_set("iteration", str(iteration), str(iteration + 1)))
        yield iteration


def torch_barrier(store: Store, rank: int, world_size: int) -> Iterator[int]:
    return loop(store, lambda iteration: barrier(store, world_size, f"{iteration}"))


def torch_synchronize(store: Store, rank: int, world_size: int) -> Iterator[int]:
    return loop(store, lambda iteration: synchronize(store, b"", rank, world_size, f"{iteration}/"))


def nvidia_store(iteration: int, store: Store) -> Store:
    return import_module("nvidia_resiliency_ext.inprocess.store").PrefixStore(iteration, store)


def nvidia_barrier(store: Store, rank: int, world_size: int) -> Iterator[int]:
    arguments = {"ranks": [rank], "rendezvous_count": world_size, "timeout": TIMEOUT}
    return loop(store, lambda iteration: nvidia_store(iteration, store).completion_barrier(**arguments))


def nvidia_reentrant_barrier(store: Store, rank: int, world_size: int) -> Iterator[int]:
    arguments = {"ranks": [rank], "rendezvous_count": world_size, "timeout": TIMEOUT}
    return loop(store, lambda iteration: nvidia_store(iteration, store).iteration_barrier(**arguments))
