"""A read-only view of a run's keys in etcd. It takes no lease, and never writes.

An EtcdStore is unfit for inspecting a job: it creates the keys' lease if there is none, and renews it. So it would keep
the keys of a job alive that has ended.
"""

from collections.abc import Sequence
from datetime import timedelta

from aetcd import rpc
from torch.distributed import DistStoreError

from coxless.stores.etcd.address import EtcdAddress
from coxless.stores.etcd.cells import OPS, Layout
from coxless.stores.etcd.cluster import TXN, Cluster, Deadline
from coxless.stores.etcd.space import Space


class EtcdView:
    """Reads the store keys of one run (a job's namespace in etcd).

    Raises DistNetworkError when no member of etcd answers in time, and DistError when etcd refuses.
    """

    def __init__(self, address: EtcdAddress, timeout: timedelta) -> None:
        """Create the gRPC channels, without sending a request. `timeout` is the time limit of each later operation."""
        self._cluster = Cluster(address)
        self._layout = Layout(address.run)
        self._timeout = timeout

    def check(self, keys: Sequence[str]) -> bool:
        """Whether all keys are there."""
        return all(value is not None for value in self._values(keys))

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        """Return the values. Does not wait: raises DistStoreError if a key is missing."""
        values = [value for value in self._values(keys) if value is not None]
        if len(values) < len(keys):
            raise DistStoreError("a key is missing")
        return values

    def list_keys(self) -> list[str]:
        """Return all store keys of the job that the address names. Raises UnicodeDecodeError if one is not UTF-8."""
        request = rpc.TxnRequest(success=[self._layout.list_parts()])
        (response,) = self._cluster.call(TXN, request, Deadline(self._timeout)).responses
        return self._layout.names(response.response_range.kvs)

    def space(self, timeout: timedelta) -> Space | None:
        """Return the database size and quota of etcd's fullest member; None if none answers within `timeout`."""
        return self._cluster.space(Deadline(timeout))

    def close(self) -> None:
        """Close the gRPC channels to all etcd members."""
        self._cluster.close()

    def _values(self, keys: Sequence[str]) -> list[bytes | None]:
        deadline, values = Deadline(self._timeout), []
        for start in range(0, len(keys), OPS):
            cells = [self._layout.cell(key) for key in keys[start : start + OPS]]
            request = rpc.TxnRequest(success=[cell.read() for cell in cells])
            responses = self._cluster.call(TXN, request, deadline).responses
            values += [cell.value(each.response_range.kvs) for cell, each in zip(cells, responses, strict=True)]
        return values
