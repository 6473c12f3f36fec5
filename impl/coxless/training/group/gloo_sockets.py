"""Turns on TCP keep-alive for the sockets of a Gloo group, which has no option for it.

Without it, a NAT or firewall forgets the connections during a long step, and the next collective hangs until its
timeout. The sockets are found by the addresses that the participants have published, so no other socket is changed.
"""

import logging
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Any

from coxless._internal import tcp

logger = logging.getLogger(__name__)

IDLE = 4
"""Seconds without a packet before a connection is probed."""
TIMEOUT = 10.0
"""The fewest seconds without progress before a connection fails. After an outage of 3 s, TCP may resend only at 6 s."""


def keep_gloo_alive(published: Iterable[bytes], silence: float) -> None:
    """Turn on TCP keep-alive for each of this process's sockets with an end at one of Gloo's `published` addresses.

    A connection fails after `silence` seconds without progress, or TIMEOUT if that is longer. Linux also counts the
    time in which a living peer reads nothing, so `silence` must be as long as a rank may be frozen.

    Warn once if there is no such socket.
    """
    addresses, found = b"".join(published), False
    with suppress(OSError):
        for each in tcp.sockets_of_this_process():
            with suppress(OSError):  # it listens, or is not connected
                if any(_packed(each.family, end()) in addresses for end in (each.getsockname, each.getpeername)):
                    tcp.keep_alive(each, IDLE, timeout=max(silence, TIMEOUT))
                    found = True
    if not found:
        _warn_once()


def _packed(family: int, address: tuple[Any, ...]) -> bytes:
    """Return a Python socket address as the bytes of C's `sockaddr`, the form that Gloo publishes: family, port, IP."""
    flow = bytes(4) if family == socket.AF_INET6 else b""
    host = socket.inet_pton(family, address[0].partition("%")[0])
    return struct.pack("=H", family) + struct.pack("!H", address[1]) + flow + host


@cache
def _warn_once() -> None:
    logger.warning(
        "Gloo's sockets were not found in /proc/self/fd, so they get no keep-alive. If a NAT or firewall forgets them "
        "during a long step, a collective waits for its timeout"
    )
