"""Operations on any `torch.distributed.Store`, whatever its kind, and also under a PrefixStore."""

import socket
from contextlib import closing, suppress
from datetime import timedelta

from torch.distributed import PrefixStore, Store

from coxless.errors import CoxlessError
from coxless.protocol import keys
from coxless.stores.guards import guard_of, guarded
from coxless.stores.kinds import StoreKind, kind_owning

CONNECT_TIMEOUT = timedelta(seconds=10)
"""How long connecting to a store may take, unless the caller says otherwise."""
CLONE_TIMEOUT = timedelta(seconds=2)
"""The time limit of a store that is cloned, and so of one attempt to connect."""
SPACE_TIMEOUT = timedelta(seconds=1.5)
"""How long a store may take to tell how full it is."""


def base_of(store: Store) -> Store:
    """Return the innermost store, with all PrefixStore wrappers removed."""
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    return store


def kind_of(store: Store) -> StoreKind:
    """Return the `StoreKind` (adapter) for the class of `store`, or of the innermost store if it is a PrefixStore."""
    store_class: type = type(base_of(store))
    return kind_owning(store_class)


def fresh_clone(origin: Store) -> Store:
    """Clone `origin`, even if its connection is broken, and return the clone once the server has answered on it.

    It blocks for as long as the server hangs, so call it in a thread of its own (`Attempt`). The `Guard` of `origin`,
    if any, verifies the server and is attached to the clone. Raises OSError and RuntimeError.
    """
    clone = kind_of(origin).clone(origin)
    try:
        clone.check([keys.REGISTER])  # only a reply proves that the server serves
        guarded(clone, guard_of(origin))
    except BaseException:
        close_store(clone)
        raise
    return clone


def is_transient(error: BaseException) -> bool:
    """Whether a retry may fix this error: any OSError, and any RuntimeError that is not a CoxlessError."""
    return isinstance(error, OSError) or (isinstance(error, RuntimeError) and not isinstance(error, CoxlessError))


def close_store(store: Store) -> None:
    """Close a store that nobody uses any more. A no-op for a TCPStore, which closes when its last reference goes."""
    kind_of(store).close(base_of(store))


def interrupt_waits(store: Store) -> None:
    """Make blocked waits for keys raise, where possible (TCPStore, EtcdStore). Do not use the store afterwards."""
    getattr(base_of(store), "interrupt_waits", lambda: None)()
    with suppress(OSError):  # it is cut already
        if (own_socket := socket_of(store)) is not None:
            with closing(own_socket):
                own_socket.shutdown(socket.SHUT_RDWR)


def address(store: Store) -> str:
    """Return where the store is, for messages: host:port, etcd's endpoints and run, or the name of its class."""
    return kind_of(store).address_of(base_of(store))


def has_native_barrier(store: Store) -> bool:
    """Whether `store.barrier` is one atomic operation. Under a PrefixStore it is several, and torch 2.11 has none."""
    return not isinstance(store, PrefixStore) and hasattr(store, "barrier") and kind_of(store).native_barrier


def runs_server(store: Store) -> bool:
    """Whether the server of this store runs in this process, and ends with it."""
    return kind_of(store).runs_server(base_of(store))


def socket_of(store: Store) -> socket.socket | None:
    """Return a duplicate of the store's socket, whose shutdown ends a blocked call; None if it exposes no socket."""
    return kind_of(store).socket_of(base_of(store))


def lack_of_space(store: Store, timeout: timedelta = SPACE_TIMEOUT) -> str | None:
    """Return a warning with advice if the store is full or nearly so; None if not, or if unknown."""
    return kind_of(store).lack_of_space(base_of(store), timeout)
