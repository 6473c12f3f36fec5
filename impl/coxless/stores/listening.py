"""Starts a TCPStore server that listens on one address only.

TCPStore itself listens on all interfaces, whatever its host_name says, and it has no authentication. So the socket is
bound here, and the server is given the socket.
"""

import errno
import ipaddress
import logging
import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from coxless.errors import AddressError
from coxless.stores.blocking_calls import leak_in_forks
from coxless.stores.resolver import without_dns

if TYPE_CHECKING:
    from torch.distributed import TCPStore

logger = logging.getLogger(__name__)


def resolve(host: str) -> str:
    """Return an IP address of `host`, preferring IPv4 to IPv6. Raises AddressError if it has none."""
    with suppress(ValueError):
        return str(ipaddress.ip_address(host))
    found = []
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError, ValueError):  # such as a UnicodeError, or for a NUL in the name
            found += socket.getaddrinfo(host or " ", None, family, socket.SOCK_STREAM)
    if not found:
        raise AddressError(f"{host[:200]!r} is neither an IP address nor a name that has one; such as 127.0.0.1")
    return str(found[0][4][0])


def wildcard(address: str) -> bool:
    """Whether the IP address is 0.0.0.0 or ::, which stand for all addresses of the machine."""
    return ipaddress.ip_address(address).is_unspecified


def reachable(address: str) -> str:
    """Return the IP address at which this machine reaches a server bound to `address`: loopback for 0.0.0.0 and ::."""
    if not wildcard(address):
        return address
    return "::1" if ":" in address else "127.0.0.1"


def listen(bound: socket.socket, host: str, **options: Any) -> TCPStore:
    """Start a TCPStore server in this process on the socket `bound`, and return the TCPStore that owns the server.

    Args:
        bound: The socket that `bind` returned for `host`. It cannot be used afterwards.
        host: The host that was given to `bind`.
        options: Further arguments of TCPStore. `is_master`, `wait_for_workers` and `use_libuv` are overridden.
    """
    from torch.distributed import TCPStore

    with bound:
        # libuv only: without it compare_set wakes no waiter, and one half-sent command blocks the server for all.
        options |= {"is_master": True, "wait_for_workers": False, "use_libuv": True}
        options["master_listen_fd"] = os.dup(bound.fileno())  # the server owns this duplicate
        address = reachable(resolve(host))
        with without_dns():
            return leak_in_forks(TCPStore(address, bound.getsockname()[1], **options))


def warn_if_open(address: str) -> None:
    """Log a warning if a store at this IP address may be publicly reachable."""
    if wildcard(address) or not ipaddress.ip_address(address).is_private:
        where = "every address of this machine" if wildcard(address) else f"{address}, which is no private address"
        logger.warning(
            "the store listens on %s: it has no passwords, and whoever reaches it can change everything in it; see "
            "docs/clusters.md",
            where,
        )


def bind(host: str, port: int) -> socket.socket:
    """Return a socket that is bound to exactly this address and does not listen yet. Port 0 means any free one.

    With SO_REUSEADDR, a server can be restarted at once on the port of one that died. A second socket can also be bound
    to the port as long as neither listens. That is how a parent reserves the port of its server while the server is
    down.

    Raises:
        AddressError: The address cannot be used.
    """
    address = resolve(host)
    if not 0 <= port < 65536:
        raise AddressError(f"{port} is not a port: it must be between 0 (any free one) and 65535")
    try:
        bound = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM)
    except OSError as error:  # a machine without IPv6
        raise AddressError(reason(host, port, error)) from None
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)  # :: is not 0.0.0.0 too
        bound.bind((address, port))
    except OSError as error:
        bound.close()
        raise AddressError(reason(host, port, error)) from None
    warn_if_open(address)
    return bound


def reason(host: str, port: int, error: OSError) -> str:
    """Return the message, with advice, for an error from binding a socket to this host and port."""
    if error.errno == errno.EADDRINUSE:
        return f"port {port} of {host} is taken by another process; give another port, or 0 for any free one"
    if error.errno == errno.EADDRNOTAVAIL:
        return (
            f"{host} is not an address of this machine; give one of its own, such as 127.0.0.1 (this machine only) "
            "or 0.0.0.0 (all its addresses)"
        )
    if error.errno == errno.EACCES:
        return f"port {port} may not be used by this user; give one above 1023, or 0 for any free one"
    return f"cannot listen on {host}:{port}: {error.strerror}"
