"""The methods that are compared, each as `make(rank, size, store, tag) -> (meet, close)`.

`meet(i)` returns when this rank may continue with iteration i. Except for the native barrier and gloo, each method
uses the store operations of the original, on keys that contain `tag` and i. So blocks of different methods can be
interleaved on one store.
"""

import importlib.util
import os
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed.elastic.utils.store import barrier as elastic_barrier

import coxless
from coxless_traces.testkit.local_etcd import find_etcd

LONG = timedelta(minutes=10)
CONNECTING = threading.Lock()
"""Makes threads connect one after another.

Hundreds at once would wait longer for the GIL than a connection may take.
"""
Meet = Callable[[int], object]
Close = Callable[[], object]


def nothing() -> None:
    pass


def raw_floor(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """The raw floor: `add`; the last rank calls `set`, the others `wait`. It tolerates no failure."""

    def meet(i: int) -> None:
        key = f"{tag}:{i}"
        if store.add(key, 1) == size:
            store.set(f"{key}:full", "1")
        else:
            store.wait([f"{key}:full"], LONG)

    return meet, nothing


def torch_elastic(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """torch.distributed.elastic.utils.store.barrier."""
    return lambda i: elastic_barrier(store, size, f"{tag}:{i}", 120), nothing


def native_barrier(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """Store.barrier, a single command of the store server."""
    return lambda i: store.barrier(f"{tag}:{i}", size, LONG), nothing


def append_and_get(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """The barrier of NVIDIA's resiliency extension.

    It uses `append`, `get`, `set` by the rank that sees all others, and `wait`.
    """

    def meet(i: int) -> None:
        key = f"{tag}:{i}"
        store.append(key, f"{rank},")
        if store.get(key).count(b",") == size:
            store.set(f"{key}:full", "1")
        store.wait([f"{key}:full"], LONG)

    return meet, nothing


def naive(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """The six phases of the naive protocol with its heartbeat reads.

    Each iteration has keys of its own. With keys that are reused, the protocol does not keep running.
    """
    beats = [f"{tag}:heartbeat_{r}" for r in range(size)]

    def meet(i: int) -> None:
        arrived, consensus, ready = f"{tag}:{i}:arrived", f"{tag}:{i}:consensus", f"{tag}:{i}:ready"
        store.set(beats[rank], f"{time.time():.3f}")
        store.append(arrived, f"{rank},")
        while True:
            names = store.get(arrived).decode().split(",")
            ages = store.multi_get(beats) if i else []
            active = sum(time.time() - float(age) <= 30 for age in ages) if i else size
            if len(names) - 1 >= active:
                break
        store.set(consensus, str(rank))
        if store.get(consensus) == str(rank).encode():
            number = store.add(f"{tag}:counter", 1)
            for other in range(size):
                store.set(f"{tag}:rank_{other}_last_iteration", str(number))
            store.set(ready, str(number))
        else:
            store.wait([ready], LONG)

    return meet, nothing


def gloo_barrier(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """The function torch.distributed.barrier on gloo."""
    group = dist.ProcessGroupGloo(dist.PrefixStore(tag, store.clone()), rank, size, LONG)
    return lambda i: group.barrier().wait(), nothing


def coxless_advance(rank: int, size: int, store: Any, tag: str, *, record: str = "") -> tuple[Meet, Close]:
    """The method `Crew.advance` of coxless in normal use, with heartbeats.

    It needs a store of its own, because a store has one crew.
    """
    if record:
        os.environ["COXLESS_TRACE"] = record
    with CONNECTING:
        crew = coxless.join(
            store, rank=rank, world_size=size, patience=timedelta(seconds=0.5), join_timeout=LONG / 4, timeout=LONG / 3
        )
    os.environ.pop("COXLESS_TRACE", None)
    # Otherwise ranks that already wait for the founding take CPU time from those that still connect, which must take
    # at most ten seconds.
    store.barrier(f"{tag}:connected", size, LONG)
    crew.advance()
    return lambda i: crew.advance(), crew.leave


FLOOR = "raw floor"
METHODS: dict[str, Callable[..., tuple[Meet, Close]]] = {
    FLOOR: raw_floor,
    "torch elastic barrier": torch_elastic,
    "Store.barrier": native_barrier,
    "append+get barrier (as NVRx)": append_and_get,
    "naive protocol": naive,
    "gloo barrier": gloo_barrier,
    "coxless": coxless_advance,
    "coxless, recording": coxless_advance,
}
ON_ETCD = ON_DISK, IN_MEMORY = ("coxless on etcd", "coxless on etcd, in memory")
if find_etcd() and importlib.util.find_spec("aetcd"):
    METHODS |= {ON_DISK: coxless_advance, IN_MEMORY: coxless_advance}
