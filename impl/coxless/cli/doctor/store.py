"""The check of the store, from one host."""

import threading
import time
from contextlib import suppress
from datetime import timedelta
from statistics import median

from torch.distributed import DistError, Store

from coxless.cli.doctor.findings import Finding, Level
from coxless.errors import CoxlessError, StoreUnreachableError
from coxless.runtime.peers.links import own_host
from coxless.stores.address import TcpAddress, is_local, parse
from coxless.stores.blocking_calls import Attempt
from coxless.stores.connect import connect, lack_of_space_at, refuse_unfit
from coxless.stores.connection import Connection
from coxless.stores.etcd.address import EtcdAddress
from coxless.stores.resolver import look_up_as_the_store
from coxless.stores.torch_stores import CONNECT_TIMEOUT, close_store

SLOW = 0.05
"""A write that takes so long (s) is worth a warning: an iteration waits for two."""
TOO_SLOW = 1.0
"""With such writes (s) a rank is close to giving up its connection."""
SLOW_LOOKUP = 2.0
"""A reverse lookup that takes so long (s) waits for a name server. glibc waits 5 s for a silent one."""
_WRITES = 11


def open_store(address: str, limit: float) -> Store:
    """Connect, as a rank does, within about `limit` seconds. Raises CoxlessError."""

    def opened() -> Store:
        store = connect(address, timeout=timedelta(seconds=limit))
        refuse_unfit(store)
        return store

    attempt = Attempt(opened)
    if not attempt.ended(limit + CONNECT_TIMEOUT.total_seconds()):
        attempt.abandon(close_store)
        raise StoreUnreachableError(f"opening the store at {parse(address)} hangs")
    try:
        return attempt.result()
    except DistError as error:  # a FileStore that cannot be opened
        raise StoreUnreachableError(f"the store at {parse(address)} cannot be opened: {error}") from None


def latency_of(connection: Connection, key: str) -> float:
    """The median time (s) of a write with its reply. Raises ConnectionBroken."""
    seconds: list[float] = []
    while len(seconds) < _WRITES and sum(seconds) < 3 * TOO_SLOW:
        began = time.monotonic()
        connection.add(key, 1)
        seconds.append(time.monotonic() - began)
    connection.delete(key)
    return median(seconds)


def judge_latency(seconds: float) -> list[Finding]:
    """Nothing, if writes are quick enough."""
    if seconds < SLOW:
        return []
    text = (
        f"a write takes {1000 * seconds:.0f} ms, and each iteration waits for two: put the store near the hosts, on a "
        "machine that is not busy, and give etcd a quick disk"
    )
    return [Finding(Level.FAILED if seconds >= TOO_SLOW else Level.WARNING, text)]


def check_lookup(store: str | None, *, alone: bool) -> list[Finding]:
    """Time a reverse DNS lookup of this machine's address. Return a warning if it would stall a TCPStore.

    Call it before anything connects: nscd remembers a failure, and glibc avoids nscd after one.

    Args:
        store: Its address; None for a TCPStore that is yet to start.
        alone: Whether the job has one host.
    """
    if store is not None and not isinstance(parse(store), TcpAddress):
        return []
    own_address = "127.0.0.1"
    if not (alone if store is None else is_local(store)):
        with suppress(CoxlessError):  # the check of the interfaces tells that
            own_address = own_host() or own_address
    lookup = threading.Thread(target=look_up_as_the_store, args=(own_address,), name="coxless-lookup", daemon=True)
    began = time.monotonic()
    lookup.start()
    lookup.join(SLOW_LOOKUP)
    if time.monotonic() - began < SLOW_LOOKUP:
        return []
    text = (
        f"a reverse lookup takes over {SLOW_LOOKUP:g} s, and a TCPStore stands still for one as it connects: a daemon "
        "asks a name server that does not answer. Repair that server, or set `enable-cache hosts no` in "
        "/etc/nscd.conf, or take `resolve` out of /etc/nsswitch.conf"
    )
    return [Finding(Level.WARNING, text)]


def room_at(address: str) -> list[Finding]:
    """Whether etcd is full, or will be. Only reads. Nothing for other stores."""
    parsed = parse(address)
    if lack := lack_of_space_at(address):
        return [Finding(Level.FAILED, lack)]
    if not isinstance(parsed, EtcdAddress) or _was_compacted(parsed) is not False:
        return []
    from coxless.stores.etcd.space import KEEP_ROOM

    text = f"etcd has never compacted its history, so a long job would fill it: unless it is new, {KEEP_ROOM}"
    return [Finding(Level.WARNING, text)]


def _was_compacted(address: EtcdAddress) -> bool | None:
    """After a compaction etcd refuses to read its first revision; its flags it does not tell. None: not known."""
    try:  # only with the extra `etcd`
        from aetcd import rpc

        from coxless.stores.etcd.cells import Layout
        from coxless.stores.etcd.cluster import RANGE, Cluster, Deadline, Refused
    except ModuleNotFoundError:
        return None
    cluster = Cluster(address)
    try:
        request = rpc.RangeRequest(key=Layout(address.run).cell("any").base, revision=1, count_only=True)
        cluster.call(RANGE, request, Deadline(timedelta(seconds=3)))
    except Refused as error:
        return True if "compacted" in str(error) else None
    except DistError:
        return None
    finally:
        cluster.close()
    return False
