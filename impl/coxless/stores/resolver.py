"""Keeps torch's TCPStore from waiting for DNS, and leaves all other lookups to the system.

For its log, TCPStore looks up the name of each peer: in the constructor of a client, and for each connection on the
server's event loop. A silent name server makes that take ten seconds. torch gives these lookups up for the whole
process once one has failed.

A daemon such as nscd or systemd-resolved asks the name server in a process of its own, where nothing here can stop it.
`coxless doctor` finds that out with `look_up_as_the_store`.
"""

import ctypes
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

SHORT_TIMEOUT = "timeout:1 attempts:1"
"""`RES_OPTIONS` for a process that only serves a store."""


class _State(ctypes.Structure):
    """The first fields of glibc's thread-local `struct __res_state`. See resolver(3)."""

    _fields_ = (("retrans", ctypes.c_int), ("retry", ctypes.c_int))


@contextmanager
def without_dns() -> Iterator[None]:
    """Disable DNS queries on this thread within the block, so that they fail at once. Does nothing without glibc."""
    libc = ctypes.CDLL(None)
    initialise, get_state = (getattr(libc, name, None) for name in ("__res_init", "__res_state"))
    if initialise is None or get_state is None or initialise() != 0:
        yield
        return
    get_state.restype = ctypes.POINTER(_State)
    state = get_state().contents
    before, state.retry = state.retry, 0
    try:
        yield
    finally:
        state.retry = before


def needs_dns(host: str) -> bool:
    """Whether `host` fails to resolve with DNS disabled: as a rule, it is neither an IP address nor in /etc/hosts.

    Without glibc, or through a daemon such as nscd, DNS is still asked, so every name that resolves gives False.
    """
    try:
        with without_dns():
            socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return True
    return False


def look_up_as_the_store(address: str) -> None:
    """Do a reverse lookup of the IP `address` as a TCPStore does, so that the caller can time it.

    With glibc, DNS is disabled for the lookup, so it blocks only if a daemon such as nscd asks the name server.
    """
    # torch prefers IPv6 sockets, and /etc/hosts does not answer for an IPv4 address in that form.
    with without_dns(), suppress(OSError):
        socket.getnameinfo((address if ":" in address else f"::ffff:{address}", 0), socket.NI_NUMERICSERV)
