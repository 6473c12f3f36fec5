"""EtcdStore: a `torch.distributed.Store` on etcd v3.

    store.py     the store: torch's operations, each as one transaction
    cells.py     how a key of the store is laid out in etcd's keys
    session.py   this process's session in one run: the lease, and writes that happen exactly once
    waiting.py   waits for a key, with watch.py
    barrier.py   learns when barriers open, through one watch for all of them
    cluster.py   calls to the members of etcd, with a deadline each
    space.py     how full etcd is, and what to do about it; space_watch.py warns in time
    view.py      reads the keys of a run without taking part in it
    kind.py      the `StoreKind` of an EtcdStore, with address.py

Start with `store.py`. gRPC is imported only when an EtcdStore is used.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from coxless.stores.etcd.store import EtcdStore

__all__ = ["EtcdStore"]


def __getattr__(name: str) -> object:
    if name != "EtcdStore":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from coxless.stores.etcd.store import EtcdStore

    return EtcdStore
