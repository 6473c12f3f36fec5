"""At which of its addresses a launcher listens."""

import contextlib
import ipaddress
import socket

from coxless.errors import CoxlessError
from coxless.launcher import peers
from coxless.stores.address import TcpAddress, is_loopback
from coxless.stores.listening import resolve, wildcard


def is_ip_address(host: str) -> bool:
    """Whether this is no name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def address_for_store(host: str) -> str | None:
    """Where to listen so that others reach this machine as `host`; None if that is another one. Raises AddressError."""
    address = resolve(host)
    if is_loopback(address) and not is_loopback(host):  # as Debian has its own name in /etc/hosts
        return "::" if ":" in address else "0.0.0.0"
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError:
        return None
    return address


def address_for_peers(endpoint: TcpAddress, listen: str | None) -> str:
    """This machine's address in the network of the store."""
    route = peers.source_of_route(endpoint)
    if route is not None and (not is_loopback(route) or (endpoint.is_local and listen is None)):
        return route
    with contextlib.suppress(CoxlessError):  # the store or the ranks say what is wrong
        own = listen and address_for_store(listen)
        return own if own and not wildcard(own) else peers.own_address(str(endpoint))
    return "127.0.0.1"
