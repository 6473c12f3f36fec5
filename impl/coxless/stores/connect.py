"""Returns a store: from an address, from the environment, or with its server in this process."""

import os
import re
from collections.abc import Mapping
from datetime import timedelta

from torch.distributed import Store

from coxless.errors import UnfitStoreError
from coxless.protocol.variables import bad_value, variable
from coxless.stores.address import TcpAddress, host_and_port, kind_at, normalized, parse, redacted
from coxless.stores.kinds import UNREGISTERED, StoreKind
from coxless.stores.listening import bind, listen
from coxless.stores.torch_stores import CONNECT_TIMEOUT, SPACE_TIMEOUT, base_of, kind_of


def connect(address: str, *, timeout: timedelta = CONNECT_TIMEOUT) -> Store:
    """Connect to the store at this address and return it. It waits for a server that is not up yet.

    Args:
        address: A TCPStore server ("host:port" or "tcp://host:port"), a run in etcd
            ("etcd://host:2379,host:2379/run"), a file that all ranks see ("file:///path"), or an address of a kind that
            another package has registered.
        timeout: How long connecting may take.

    Raises:
        ValueError: The text is not an address.
        StoreUnreachableError: No store answered in time.
        UnfitStoreError: The store lacks a guarantee that the protocol needs.
        CoxlessError: The address is in etcd, and the extra `coxless[etcd]` is not installed.
    """
    return kind_at(address).connect(normalized(address), timeout)


def embedded_store(rank: int, host: str, port: int, *, timeout: timedelta = CONNECT_TIMEOUT) -> Store:
    """Return a store whose server runs in the process of rank 0. The other ranks connect to it.

    Use it only where rank 0 is not expected to die. The store ends with rank 0's process, or as soon as nothing there
    refers to the returned object (clones do not keep a server alive). A restarted rank 0 begins with an empty store.

    Args:
        rank: The rank of this process.
        host: An address of rank 0's machine.
        port: The port of the server.
        timeout: How long connecting may take.

    Raises:
        AddressError: Rank 0 cannot listen at `host` and `port`.
        StoreUnreachableError: Rank 0 is not there in time.
    """
    if rank != 0:
        return connect(str(TcpAddress(host, port)), timeout=timeout)
    # multi_tenant: init_process_group("env://") in this process finds this server at MASTER_PORT and shares it. Else it
    # would fail, because the port is taken.
    return listen(bind(host, port), host, multi_tenant=True, timeout=timeout)


def store_from_env(*, timeout: timedelta = CONNECT_TIMEOUT, environment: Mapping[str, str] = os.environ) -> Store:
    """Return the store that the launcher of this process has chosen.

    - If COXLESS_STORE is set, as by `coxless run`: the store at that address.
    - Under torchrun (TORCHELASTIC_USE_AGENT_STORE=True): the store of its agent, which outlives the ranks.
    - Else: one that rank 0 runs in its own process, at MASTER_ADDR:MASTER_PORT.

    Raises ValueError if the environment names no store, and what `connect` and `embedded_store` raise.
    """
    address = address_from_env(environment)
    if variable("COXLESS_STORE", environment) or variable("TORCHELASTIC_USE_AGENT_STORE", environment) == "True":
        return connect(address, timeout=timeout)
    rank = variable("RANK", environment) or ""
    if not re.fullmatch("[0-9]{1,6}", rank):
        raise ValueError(
            f"RANK is {rank!r}: it must be a number from 0 on, set by the launcher, "
            "to know which process runs the store"
        )
    return embedded_store(int(rank), *parse_address(address), timeout=timeout)


def address_from_env(environment: Mapping[str, str] = os.environ) -> str:
    """Return the address of the store that `store_from_env` would use. Raises ValueError if none is set."""
    if address := variable("COXLESS_STORE", environment):
        try:
            parse(address)
        except ValueError as error:
            raise ValueError(f"COXLESS_STORE={error}") from None
        return address
    host, port = variable("MASTER_ADDR", environment), variable("MASTER_PORT", environment)
    if not host or not port:
        raise ValueError(
            "no store is named: set COXLESS_STORE=host:port or etcd://… (or MASTER_ADDR and MASTER_PORT), "
            "or start this with 'coxless run'"
        )
    return str(_master(host, port))


def _master(host: str, port: str) -> TcpAddress:
    if host_and_port(f"localhost:{port}") is None:
        raise bad_value("MASTER_PORT", port, "a port", "give a number from 1 to 65535, such as 29400")
    bare = normalized(host).removeprefix("tcp://")
    found = host_and_port(f"[{bare}]:{port}" if ":" in bare and not bare.startswith("[") else f"{bare}:{port}")
    if found is None:
        raise bad_value("MASTER_ADDR", redacted(host), "a host", "give a name or an IP address, without the port")
    return found


def lack_of_space_at(address: str, *, timeout: timedelta = SPACE_TIMEOUT) -> str | None:
    """Return a warning with advice if the store at `address` is full or nearly so; None if not, or if unknown.

    It only reads, so it works where `connect` fails because the store is full.

    Raises:
        ValueError: The text is not an address.
        CoxlessError: What `StoreKind.connect_to_read` raises.
    """
    kind = kind_at(address)
    if type(kind).lack_of_space is StoreKind.lack_of_space:  # a store without a quota needs no connection
        return None
    store = kind.connect_to_read(normalized(address), timeout)
    try:
        return kind.lack_of_space(store, timeout)
    finally:
        kind.close(store)


def refuse_unfit(store: Store, *, timeout: timedelta = CONNECT_TIMEOUT) -> None:
    """Check that the protocol can run on a store. For a TCPStore this takes a few requests, on a new connection.

    Raises:
        UnfitStoreError: The store lacks a guarantee that the protocol needs, or its class is not registered.
        StoreUnreachableError: The store's server does not answer within `timeout`.
    """
    base, kind = base_of(store), kind_of(store)
    if kind is UNREGISTERED:
        raise UnfitStoreError(
            f"{type(base).__name__} is not known to wake its waiters as the protocol needs; use a TCPStore with "
            "use_libuv=True, an EtcdStore, a HashStore or a FileStore, or a PrefixStore over one of them. "
            "If it keeps the contract in the docstring of coxless.stores.kinds, "
            f"call register({type(base).__name__}, StoreKind()) first, with both names from that module"
        )
    kind.refuse_unfit(base, timeout)


def parse_address(address: str) -> tuple[str, int]:
    """Return host and port of "host:port", "tcp://host:port" or "[v6]:port". Raises ValueError."""
    parsed = parse(address)
    if not isinstance(parsed, TcpAddress):
        raise ValueError(f"{str(parsed)!r} is not the address of a TCPStore: that has the form host:port")
    return parsed.host, parsed.port
