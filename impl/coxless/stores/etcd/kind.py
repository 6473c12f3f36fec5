"""The `StoreKind` of an EtcdStore. It imports gRPC only when a store is created."""

import sys
from datetime import timedelta
from typing import TYPE_CHECKING

from coxless.errors import CoxlessError, StoreUnreachableError
from coxless.stores.etcd.address import EtcdAddress, parse_etcd
from coxless.stores.kinds import StoreKind

if TYPE_CHECKING:
    from coxless.stores.etcd.store import EtcdStore
    from coxless.stores.etcd.view import EtcdView


class EtcdStoreKind(StoreKind):
    """The kind of an EtcdStore. Its calls keep their own time limits, so it needs no watchdog."""

    address_form = "etcd://host:2379,host:2379/run"
    native_barrier = True

    def owns(self, store_class: type) -> bool:
        """Whether the class is EtcdStore or a subclass. If that module was never imported, it cannot be."""
        module = sys.modules.get("coxless.stores.etcd.store")
        return module is not None and issubclass(store_class, module.EtcdStore)

    def parse(self, address: str) -> EtcdAddress:
        """Parse the address; see `parse_etcd`."""
        return parse_etcd(address)

    def connect(self, address: str, timeout: timedelta) -> "EtcdStore":
        """Join the run. Raises CoxlessError without the extra `coxless[etcd]`, StoreUnreachableError, ValueError."""
        parsed = parse_etcd(address)
        try:
            from coxless.stores.etcd.store import EtcdStore
        except ModuleNotFoundError as error:
            raise _missing(parsed, error) from None
        from torch.distributed import DistError

        try:
            return EtcdStore(address, timeout)
        except DistError as error:  # out of reach, or it refuses the login
            raise StoreUnreachableError(str(error)) from None

    def connect_to_read(self, address: str, timeout: timedelta) -> "EtcdView":
        """Return a view of the run, which needs no lease. Raises CoxlessError without the extra, ValueError."""
        parsed = parse_etcd(address)
        try:
            from coxless.stores.etcd.view import EtcdView
        except ModuleNotFoundError as error:
            raise _missing(parsed, error) from None
        return EtcdView(parsed, timeout)

    def address_of(self, store: "EtcdStore") -> str:
        """Return the store's address, with the endpoints and the run, but without a login."""
        return str(store.etcd)

    def lack_of_space(self, store: "EtcdStore | EtcdView", timeout: timedelta) -> str | None:
        """Return a warning with advice if etcd is full or near its quota; otherwise None."""
        from coxless.stores.etcd.space import warning

        space = store.space(timeout)
        return None if space is None else warning(space)


def _missing(address: EtcdAddress, error: ModuleNotFoundError) -> CoxlessError:
    return CoxlessError(f"{address} needs the extra 'etcd' ({error.name} is missing): pip install 'coxless[etcd]'")
