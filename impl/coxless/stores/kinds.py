"""The kinds of stores: what the library has to know about each, and where they are registered.

A *kind* is an adapter for all stores of one class. The library's own are in the table `_OWN`. Another package registers
one as an entry point of the group `coxless.stores`. Its name is the scheme of the addresses, its value the class:

    [project.entry-points."coxless.stores"]
    sqlite = "sqlite_store:SqliteStoreKind"

`examples/sqlite_store.py` is a whole one, and says how to test it. No module of a kind is imported before an address or
a store of that kind is used.

The store contract:
    The protocol needs these two guarantees of every store:

    - Writes have one total order, including `barrier`, `delete_key` and a `compare_set` that changes nothing.
    - Reads and waits are session-monotonic: none is older than the last reply that the client had, its own confirmed
      writes included. So a store that can serve old data must confirm `set` and `append`. Heartbeats are exempt.

    TCPStore, HashStore and FileStore are linearizable, and EtcdStore rejects old answers. The model's
    `runs/stale_read_runs.py` shows what one stale read can break.

    A store also has to behave as follows. The tests are in tests/impl/stores.

    - `compare_set` is an atomic compare-and-swap, and the losers get the winner's value.
      `test_compare_set`, `test_one_of_many_concurrent_compare_sets_wins`
    - A `compare_set` that cannot match reads the key without blocking or creating it.
      `test_a_probe_reads_without_blocking_or_creating`
    - `add` and `append` are atomic.
      `test_of_many_threads_nothing_is_lost`, `test_of_many_processes_nothing_is_lost`
    - A client's writes become visible in order.
      `test_what_was_appended_before_a_flag_is_there_when_the_flag_is`
    - A wait that times out raises.
      `test_a_wait_ends_on_time_and_says_that_it_timed_out`
    - A client that times out at a barrier stays counted.
      `test_the_crews_barrier_lets_all_through_and_counts_who_ran_out_of_time`
    - A wait on a clone does not block the original.
      `test_a_clone_works_while_the_original_waits`
    - Keys can be listed. An EtcdStore cannot do so under a PrefixStore.
      `test_the_list_of_keys`
    - Creating a key wakes its waiters. A HashStore's `add` does not, and a FileStore polls once a second.
      `test_every_operation_that_creates_a_key_wakes_its_waiters`

    If the store has a server, an unanswered call must raise DistNetworkError, so that the rank reconnects. If calls can
    outlast their timeout, define `StoreKind.socket_of`, so that the watchdog can end them.
"""

import logging
import socket
from collections.abc import Iterator
from datetime import timedelta
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:  # torch takes seconds to import, and an address can be read without it
    from torch.distributed import Store

logger = logging.getLogger(__name__)

GROUP = "coxless.stores"
_OWN = (
    EntryPoint("tcp", "coxless.stores.tcp_store:TcpStoreKind", GROUP),
    EntryPoint("etcd", "coxless.stores.etcd.kind:EtcdStoreKind", GROUP),
    EntryPoint("file", "coxless.stores.local_stores:FileStoreKind", GROUP),
    EntryPoint("hash", "coxless.stores.local_stores:HashStoreKind", GROUP),
)


class Address(Protocol):
    """An address that was parsed. `str()` returns it without user, password and options."""

    @property
    def is_local(self) -> bool:
        """Whether the store is reached over loopback, judged by the text of the address: no name is resolved."""


class Readable(Protocol):
    """The read-only part of a store's interface, which is enough to inspect a job."""

    def check(self, keys: list[str], /) -> bool:
        """Whether all keys are there."""

    def multi_get(self, keys: list[str], /) -> list[bytes]:
        """Return the values of all `keys`. Raises DistStoreError if one is missing, perhaps after waiting for it."""


class StoreKind:
    """An adapter that tells the library how to connect to, clone and interrupt the stores of one class.

    Subclasses define `owns`. If their stores have addresses, they also define `address_form`, `parse` and `connect`.
    The other defaults suit a store that can be cloned and whose calls all end in time.

    Each method gets the store itself, not a PrefixStore over it, unless it says otherwise.
    """

    address_form = ""
    """How an address looks, for error messages, such as "file:///path". Empty: these stores have no addresses."""
    native_barrier = False
    """Whether `store.barrier(key, world_size, timeout)` is one atomic operation, as described at `EtcdStore.barrier`.
    If not, the barrier is emulated with `add`, `set` and `wait`."""
    plain_timeouts = False
    """Whether a wait may end with a plain RuntimeError that says "timeout", and not with a DistStoreError."""
    keeps_whole_contract = True
    """Whether these stores keep the whole store contract in this module's docstring, as TCPStore does.

    If so, the conformance tests check all of it, and otherwise only what the protocol needs."""

    def owns(self, store_class: type) -> bool:
        """Whether this adapter handles `store_class`, whose stores must keep the contract in `coxless.stores.kinds`."""
        return False

    def parse(self, address: str) -> Address:
        """Parse an address with this adapter's scheme. Raises ValueError if it is malformed.

        Here and in `connect`, `address` is normalized: it has no space around it, its scheme is in the registered
        letter case, and a trailing slash was removed unless it ends a `?` option.
        """
        raise NotImplementedError

    def connect(self, address: str, timeout: timedelta) -> "Store":
        """Return a client of the store at `address`. Raises StoreUnreachableError if it cannot connect in `timeout`."""
        raise NotImplementedError

    def connect_to_read(self, address: str, timeout: timedelta) -> Readable:
        """Return a read-only connection, to inspect a job. Raises what `connect` does.

        It should not write anything, not even while it connects. The default is `connect`. The result is passed to
        `list_keys`, `lack_of_space`, `socket_of` and `close`.
        """
        return self.connect(address, timeout)  # type: ignore[no-any-return]  # torch's types are not followed

    def clone(self, store: "Store") -> "Store":
        """Return another store with the same keys, with a connection of its own, even if that of `store` is broken.

        `store` may be a PrefixStore. Raises RuntimeError or OSError. Called in a thread of its own: it may block.
        """
        return store.clone()

    def close(self, store: "Store") -> None:
        """Close a store that nobody uses any more. The default calls `store.close()` if there is such a method."""
        if hasattr(store, "close"):
            store.close()

    def refuse_unfit(self, store: "Store", timeout: timedelta) -> None:
        """Raise UnfitStoreError if `store` lacks a guarantee that the protocol needs. The default accepts every store.

        `timeout` is how long the check may take.
        """

    def address_of(self, store: "Store") -> str:
        """Return where the store is, without a password, for messages. The default is the name of its class."""
        return type(store).__name__

    def list_keys(self, store: "Store") -> list[str]:
        """Return all keys. `store` may be a PrefixStore."""
        keys: list[str] = store.list_keys()
        return keys

    def lack_of_space(self, store: "Store", timeout: timedelta) -> str | None:
        """Return a warning with advice if the store is full or nearly so; None if not, or if unknown.

        `store` may be what `connect_to_read` returns. The method must not raise, and must end within `timeout`.
        """
        return None

    def runs_server(self, store: "Store") -> bool:
        """Whether the server runs in this process and ends with it, so that this rank should exit after the others."""
        return False

    def socket_of(self, store: "Store") -> socket.socket | None:
        """Return a duplicate of the socket that the store's calls wait for, or None.

        The watchdog shuts the socket down to end a call whose reply is overdue; that call must then raise
        DistNetworkError. None: the calls of the store end by themselves, at their own time limit.
        """
        return None


UNREGISTERED = StoreKind()
"""The kind of every store that no registered kind owns."""
_known: dict[type, StoreKind] = {}


def kind_named(scheme: str) -> StoreKind | None:
    """Return the store adapter for addresses that begin with `scheme://`, or None.

    Raises ImportError if the adapter's module cannot be imported.
    """
    for entry in _entries():
        if entry.name == scheme:
            kind = _loaded(entry)
            return kind if kind.address_form else None
    return None


def registered_scheme(scheme: str) -> str:
    """Return an address's `scheme` in the letter case in which it is registered, or unchanged if it is unknown."""
    return next((entry.name for entry in _entries() if entry.name.lower() == scheme.lower()), scheme)


def kind_owning(store_class: type) -> StoreKind:
    """Return the adapter that handles stores of `store_class`, or the default adapter `UNREGISTERED` if none does."""
    return _known.get(store_class) or _known.setdefault(store_class, _find_owner(store_class))


def register(store_class: type, kind: StoreKind) -> None:
    """Register a `Store` subclass of your own, so that `coxless.join` accepts its instances in this process.

    `kind` is the adapter for exactly this class, not for its subclasses. This adds no address scheme: that takes an
    entry point, as the module's docstring shows.
    """
    _known[store_class] = kind


def _find_owner(store_class: type) -> StoreKind:
    for entry in _entries():
        try:
            kind = _loaded(entry)
        except ImportError as error:  # another package's; it must not spoil the kinds after it
            logger.warning("the kind of store %r cannot be loaded from %s: %s", entry.name, entry.value, error)
            continue
        if kind.owns(store_class):
            return kind
    return UNREGISTERED


def address_forms() -> str:
    """Return the forms of all supported store addresses as one text, "A, B or C", for error messages."""
    own = [form for entry in _OWN if (form := _loaded(entry).address_form)]
    others = [f"{entry.name}://…" for entry in _entries() if entry not in _OWN]
    *first, last = own + others
    return f"{', '.join(first)} or {last}"


def _entries() -> Iterator[EntryPoint]:
    """Yield the entry points of all store adapters, the built-in ones first.

    So finding a built-in adapter needs no slow search of the installed packages, and no package can override one.
    """
    yield from _OWN
    yield from entry_points(group=GROUP)


@cache
def _loaded(entry: EntryPoint) -> StoreKind:
    kind: StoreKind = entry.load()()
    return kind
