"""EtcdStore: a `torch.distributed.Store` on etcd v3.

A *run* is one job's key namespace in etcd. The store's address names it: `etcd://host:2379/run`.

    store.py     the store: torch's operations, each as one transaction
    cells.py     how one store key maps to several etcd keys
    session.py   this process's session in one run: the lease, and writes that happen exactly once
    waiting.py   waits for a key, with an etcd watch from watch.py
    barrier.py   learns when barriers open, through one watch for all of them
    cluster.py   calls to the members of etcd, with a deadline each
    space.py     etcd's database size and quota; space_watch.py warns before the quota is reached
    view.py      reads the keys of a run without writing, and without renewing the run's lease
    kind.py      the `StoreKind` of an EtcdStore; address.py parses its addresses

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
