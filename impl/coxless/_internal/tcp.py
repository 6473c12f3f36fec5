"""TCP keep-alive, and what the kernel knows of a connection."""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress

_TIMES = struct.Struct("52x2I8xI")
"""Of Linux's `tcp_info`: the milliseconds since the last data and the last acknowledgement, and the round trip (µs)."""


def keep_alive(connection: socket.socket, idle: int, *, timeout: float = 0.0) -> None:
    """Have the kernel probe an idle connection, so that a NAT does not forget it and a dead one fails.

    Args:
        connection: A TCP socket. One that listens passes this on to those that it accepts.
        idle: The seconds without a packet before the first probe. Unanswered probes are repeated each second.
        timeout: The connection fails when probes or data stay unacknowledged for so many seconds. With 0 it fails
            after the system's number of probes, usually 9.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, min(int(1000 * timeout), 1 << 30))


def silence(connection: socket.socket) -> float:
    """Return the seconds since the last data or acknowledgement came, less a round trip; 0 if that is not known."""
    with suppress(OSError, struct.error):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TIMES.size)
        data, acknowledgement, round_trip = map(float, _TIMES.unpack(info))
        return max(0.0, min(data, acknowledgement) / 1e3 - round_trip / 1e6)
    return 0.0


def wrap(descriptor: int) -> socket.socket:
    """Return a socket object that owns the descriptor, and leave its blocking mode as native code has set it."""
    # Without this flag, Python makes the descriptor non-blocking if the script has set a default timeout.
    return socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)


def sockets_of_this_process() -> Iterator[socket.socket]:
    """Yield each IPv4 or IPv6 socket that the process has open; valid until the next one. Raises OSError."""
    for name in os.listdir("/proc/self/fd"):
        try:
            borrowed = wrap(int(name))
        except OSError:  # no socket, or closed meanwhile
            continue
        try:
            if borrowed.family in (socket.AF_INET, socket.AF_INET6):
                yield borrowed
        finally:
            borrowed.detach()
