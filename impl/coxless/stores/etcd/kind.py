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
    """The library's adapter for EtcdStore. The store's calls enforce their own timeouts, so it needs no watchdog."""

    address_form = "etcd://host:2379,host:2379/run"
    native_barrier = True

    def owns(self, store_class: type) -> bool:
        """Whether the class is EtcdStore or a subclass. The check imports neither EtcdStore nor gRPC."""
        module = sys.modules.get("coxless.stores.etcd.store")
        return module is not None and issubclass(store_class, module.EtcdStore)

    def parse(self, address: str) -> EtcdAddress:
        """Parse an etcd:// address. Raises ValueError if it is malformed."""
        return parse_etcd(address)

    def connect(self, address: str, timeout: timedelta) -> EtcdStore:
        """Return an EtcdStore that is connected to the address, with `timeout` for connecting and for each operation.

        Raises:
            CoxlessError: The extra `coxless[etcd]` is not installed.
            StoreUnreachableError: etcd does not answer in time, is full, or refuses, for example the login.
            ValueError: The address is malformed, or a file that it names cannot be read.
        """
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

    def connect_to_read(self, address: str, timeout: timedelta) -> EtcdView:
        """Return a read-only view of the store at the address, which neither creates nor renews the keys' lease.

        Raises CoxlessError if the extra `coxless[etcd]` is not installed, and ValueError for a bad address.
        """
        parsed = parse_etcd(address)
        try:
            from coxless.stores.etcd.view import EtcdView
        except ModuleNotFoundError as error:
            raise _missing(parsed, error) from None
        return EtcdView(parsed, timeout)

    def address_of(self, store: EtcdStore) -> str:
        """Return the store's address as `etcd://endpoints/run`, without the login and the options."""
        return str(store.etcd)

    def lack_of_space(self, store: EtcdStore | EtcdView, timeout: timedelta) -> str | None:
        """Return a warning with advice if etcd is full or near its quota; None if not, or if no member answers."""
        from coxless.stores.etcd.space import warning

        space = store.space(timeout)
        return None if space is None else warning(space)


def _missing(address: EtcdAddress, error: ModuleNotFoundError) -> CoxlessError:
    return CoxlessError(f"{address} needs the extra 'etcd' ({error.name} is missing): pip install 'coxless[etcd]'")
