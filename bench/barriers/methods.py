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


def torchft_quorum(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """The requests that torchft's Manager makes in each step: start_quorum and should_commit.

    The rest of a step is left out. A replica group is one rank, and rank 0 runs the lighthouse. Only where torchft is
    installed.
    """
    os.environ.setdefault("RUST_LOG", "warn")  # else it logs several lines a step
    from torchft.coordination import ManagerClient, ManagerServer

    lighthouse, address = lighthouse_of(rank, size, store, tag)
    server = ManagerServer(
        replica_id=f"{tag}-{rank}",
        lighthouse_addr=address,
        hostname="127.0.0.1",
        bind="127.0.0.1:0",
        store_addr="",
        world_size=1,
        heartbeat_interval=timedelta(milliseconds=100),
        connect_timeout=LONG,
        quorum_retries=0,
    )
    client = ManagerClient(server.address(), connect_timeout=LONG)

    def meet(i: int) -> None:
        client._quorum(
            group_rank=0,
            step=i,
            checkpoint_metadata="",
            shrink_only=False,
            timeout=LONG,
            commit_failures=0,
            init_sync=False,
        )
        client.should_commit(group_rank=0, step=i, should_commit=True, timeout=LONG)

    def close() -> None:
        server.shutdown()
        if lighthouse is not None:
            lighthouse.shutdown()

    return meet, close


def torchft_manager(rank: int, size: int, store: Any, tag: str) -> tuple[Meet, Close]:
    """The Manager of torchft as its users call it: start_quorum and should_commit.

    Nothing is reduced in between. It is the counterpart of `Crew.advance`.
    """
    lighthouse, manager = manager_of(rank, size, store, tag)

    def meet(i: int) -> None:
        manager.start_quorum()
        manager.should_commit()

    def close() -> None:
        manager.shutdown(wait=False)
        if lighthouse is not None:
            lighthouse.shutdown()

    return meet, close


def manager_of(rank: int, size: int, store: Any, tag: str) -> tuple[Any, Any]:
    """The lighthouse, if this is rank 0, and a Manager of torchft. Its replica group is this rank."""
    os.environ.setdefault("RUST_LOG", "warn")
    from torchft import Manager, ProcessGroupGloo

    lighthouse, address = lighthouse_of(rank, size, store, tag)
    own = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=lambda state: None,
        state_dict=dict,
        min_replica_size=size,
        replica_id=f"{tag}-{rank}",
        store_addr="127.0.0.1",
        store_port=own.port,
        rank=0,
        world_size=1,
        lighthouse_addr=address,
        hostname="127.0.0.1",
        init_sync=False,
        timeout=LONG,
        quorum_timeout=LONG,
        connect_timeout=LONG,
    )

    manager.bench_store = own  # the server lives as long as this object
    return lighthouse, manager


def lighthouse_of(rank: int, size: int, store: Any, tag: str) -> tuple[Any, str]:
    """The address of torchft's lighthouse, which rank 0 runs."""
    from torchft.coordination import LighthouseServer

    key = f"{tag}:lighthouse"
    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=size) if rank == 0 else None
    if lighthouse is not None:
        store.set(key, f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}")
    return lighthouse, store.get(key).decode()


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
if importlib.util.find_spec("torchft"):  # in an environment of its own: see bench/README.md
    METHODS |= {"torchft quorum + commit": torchft_quorum, "torchft Manager": torchft_manager}
ON_ETCD = ON_DISK, IN_MEMORY = ("coxless on etcd", "coxless on etcd, in memory")
if find_etcd() and importlib.util.find_spec("aetcd"):
    METHODS |= {ON_DISK: coxless_advance, IN_MEMORY: coxless_advance}
