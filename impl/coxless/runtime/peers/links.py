"""TCP connections between ranks on Gloo's interface, outside of any process group.

A *probe* is a short connection that tests whether a rank is reachable. The peer's kernel answers it, so a rank that
computes, or holds the GIL, is still found reachable. A *line* is an idle connection that stays open as long as the
peer's process lives.
"""

import enum
import errno
import fcntl
import ipaddress
import math
import os
import selectors
import socket
import struct
import sys
import termios
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from typing import NamedTuple

from coxless.errors import PeerUnreachableError
from coxless.protocol.notes import HealthReport
from coxless.protocol.variables import variable

INTERFACE = "GLOO_SOCKET_IFNAME"
_PAYLOAD = bytes(12 << 10)
"""More than a jumbo frame, so that a path which drops only large packets fails the probe."""
_AT_ONCE = 256
"""Open sockets of one probe; the usual limit of a process is 1024."""
_TICK = 0.005
_SIOCGIFADDR = 0x8915
_ANSWER = b"\x06"
CONNECT_TIMEOUT = 0.5
"""The timeout (s) for connecting a line. Where packets to a closed port are dropped, a death is noticed so much
later."""
KEEP_ALIVE = 60
"""Seconds between the packets of an idle line. Without any, a NAT forgets it, and drops the close."""


class Address(NamedTuple):
    """The IP address and port at which a rank accepts connections from other ranks."""

    host: str
    """An IP address."""
    port: int

    @property
    def is_loopback(self) -> bool:
        """Whether this is a loopback address, which only processes of the same host can reach."""
        return ipaddress.ip_address(self.host).is_loopback


def address_in(report: HealthReport | None) -> Address | None:
    """Return the IP address and port that a rank has published in its health report; None if missing or invalid."""
    with suppress(ValueError):
        if report is not None and ipaddress.ip_address(report.address) and 0 < report.port < 1 << 16:
            return Address(report.address, report.port)
    return None


def own_host() -> str | None:
    """Return this host's IP address for traffic between ranks, chosen as Gloo chooses it.

    That is the address of the interface in GLOO_SOCKET_IFNAME if the variable is set, else that of the host name, else
    the loopback address.

    Returns:
        The address, or None if an interface is named, and it has no IPv4 address or this is not Linux.

    Raises:
        PeerUnreachableError: GLOO_SOCKET_IFNAME names an interface that this host does not have.
    """
    names = variable(INTERFACE, os.environ)
    if names is None:
        return _address_of_host_name()
    known = [name for _, name in socket.if_nameindex()]
    wanted = [name for name in names.split(",") if name]
    for name in wanted:
        if name.partition(":")[0] not in known:  # "eth0:1" is a second address of eth0
            raise PeerUnreachableError(
                f"{INTERFACE} is {names!r}, and host {socket.gethostname()} has no interface {name!r}: set it to the "
                f"interface over which this host reaches the others. It has {', '.join(known)}"
            )
    return address_of_interface(wanted[0]) if wanted else None


def address_of_interface(name: str) -> str | None:
    """Return the IPv4 address of a network interface, or None if it has none or this is not Linux."""
    if sys.platform == "linux":
        with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
            return socket.inet_ntoa(fcntl.ioctl(any_socket, _SIOCGIFADDR, struct.pack("256s", name.encode()))[20:24])
    return None


def _address_of_host_name() -> str:
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as candidate:
                candidate.bind(address)
                return str(address[0])
    return "127.0.0.1"


class Listener:
    """A TCP server on a free port, to which other ranks connect to test that this rank is reachable and alive.

    Raises OSError if it cannot listen.
    """

    def __init__(self, host: str) -> None:
        server = socket.create_server((host, 0), family=_family(host), backlog=4096)
        self.address = Address(host, server.getsockname()[1])
        self.name = ""
        """A connection that sends this is a line: it is answered, and stays open."""
        self._server = server
        self._accepted: dict[socket.socket, float] = {}
        """The accepted connections, each with the time (time.monotonic()) at which it will be closed."""
        self._closed = threading.Event()
        _listeners.add(self)
        self._thread = threading.Thread(target=self._drain, name="coxless-probes", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening, and close the connections that were accepted."""
        self._closed.set()
        with suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)  # wakes the thread

    def _drain(self) -> None:
        """Accept and read connections until the listener is closed: with a full backlog the kernel drops probes."""
        accepted = self._accepted
        self._server.setblocking(False)
        with self._server, selectors.PollSelector() as selector:
            selector.register(self._server, selectors.EVENT_READ)
            while not self._closed.is_set():
                ready = {key.fileobj for key, _ in selector.select(1.0)}
                now = time.monotonic()
                for old in [each for each in accepted if (each in ready and self._ends(each)) or now > accepted[each]]:
                    selector.unregister(old)
                    old.close()
                    del accepted[old]
                try:
                    while True:
                        with _no_fork:
                            # A probe only has to outlive the acknowledgement of its payload.
                            accepted[new := self._server.accept()[0]] = now + 5
                        new.setblocking(False)
                        selector.register(new, selectors.EVENT_READ)
                except BlockingIOError:
                    pass
                except OSError:  # closed, or out of descriptors
                    self._closed.wait(0.1)
        for each in accepted:
            each.close()

    def _ends(self, connection: socket.socket) -> bool:
        """Read from an accepted connection, and return whether it has been closed or has failed.

        A peer that sends this process's name wants to watch for its death: it gets an acknowledgement, and its
        connection is kept open.
        """
        try:
            came = connection.recv(len(_PAYLOAD))
            if came and came == self.name.encode():
                _keep_alive(connection)
                connection.send(_ANSWER)
                self._accepted[connection] = math.inf
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return not came


_listeners: weakref.WeakSet[Listener] = weakref.WeakSet()
_no_fork = threading.RLock()
"""Blocks fork between accepting a connection and storing it where `_close_in_child` finds it."""


def _close_in_child() -> None:
    """Close all listeners' sockets in a forked child.

    A DataLoader worker must not answer for a rank that has died, or keep its connections open.
    """
    for listener in _listeners:
        for each in (listener._server, *listener._accepted):
            each.close()
    _no_fork.release()


os.register_at_fork(before=_no_fork.acquire, after_in_parent=_no_fork.release, after_in_child=_close_in_child)


class End(enum.Enum):
    """How an idle TCP connection, held to notice another rank's death, has ended."""

    UNANSWERED = enum.auto()
    """It was never established: refused, dropped, or accepted by somebody else."""
    CLOSED = enum.auto()
    """It was closed gracefully (FIN), as the kernel does when a process ends with no unread data on the connection."""
    BROKEN = enum.auto()
    """It ended by a reset or a timeout, which come from the network."""


class Line:
    """An idle TCP connection to another rank, held to notice its death. It can reconnect after it has ended."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None
        self._is_closed = False
        self._lock = threading.Lock()

    def hold(self, address: Address, name: str, on_answer: Callable[[], object]) -> End:
        """Connect to the process `name` at `address`, block until the connection ends, and return how it ended.

        `on_answer` is called once the peer has acknowledged the connection.
        """
        end = End.UNANSWERED
        try:
            connection = self._socket = socket.socket(_family(address.host))
            _keep_alive(connection)
            connection.settimeout(CONNECT_TIMEOUT)
            connection.connect(address)
            connection.settimeout(None)  # the listener's process may be stopped, or hold the GIL
            connection.sendall(name.encode())
            if not self._is_closed and connection.recv(64) == _ANSWER:
                end = End.BROKEN
                on_answer()
                return end if connection.recv(64) else End.CLOSED
        except OSError:
            pass
        finally:
            self._hang_up(close=True)
        return end

    def close(self) -> None:
        """Close the connection for good, and wake the thread that is blocked on it. Any thread may call this."""
        self._is_closed = True
        self._hang_up(close=False)

    def _hang_up(self, *, close: bool) -> None:
        with self._lock:
            if self._socket is not None:
                with suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)  # a forked child may have the descriptor, too
                if close:
                    self._socket.close()


def _keep_alive(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE)


def unreachable(addresses: Mapping[int, Address], timeout: float) -> dict[int, str]:
    """Probe these ranks over TCP, and return those that cannot be reached, each with the reason.

    `timeout` is in seconds, and applies to each batch of 256 ranks.
    """
    failed: dict[int, str] = {}
    ranks = list(addresses)
    for start in range(0, len(ranks), _AT_ONCE):
        failed |= _probe({rank: addresses[rank] for rank in ranks[start : start + _AT_ONCE]}, timeout)
    return failed


def _probe(addresses: Mapping[int, Address], timeout: float) -> dict[int, str]:
    failed: dict[int, str] = {}
    deadline = time.monotonic() + timeout
    with ExitStack() as opened, selectors.PollSelector() as connecting:
        sending: dict[int, socket.socket] = {}
        for rank, address in addresses.items():
            try:
                probe = opened.enter_context(socket.socket(_family(address.host)))
            except OSError:  # this process is out of descriptors, which says nothing about the link
                continue
            probe.setblocking(False)
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # no TIME_WAIT
            if (code := probe.connect_ex(address)) in (0, errno.EINPROGRESS):
                connecting.register(probe, selectors.EVENT_WRITE, (rank, probe))
            else:
                failed[rank] = os.strerror(code)
        while connecting.get_map() or sending:
            late = time.monotonic() > deadline  # before the last look: this process may have been stopped
            for key, _ in connecting.select(_TICK):
                rank, probe = connecting.unregister(key.fileobj).data
                try:
                    probe.send(_PAYLOAD)
                    sending[rank], late = probe, False
                except OSError as error:
                    failed[rank] = error.strerror or "no connection"
            sending = {rank: probe for rank, probe in sending.items() if _unacknowledged(probe)}
            if late:
                failed |= {key.data[0]: "no answer" for key in connecting.get_map().values()}
                return failed | dict.fromkeys(sending, "it connects, but large packets are lost")
    return failed


def _unacknowledged(probe: socket.socket) -> int:
    """Return how many bytes sent on this socket the peer's TCP stack has not acknowledged; always 0 outside Linux."""
    if sys.platform != "linux":
        return 0
    count: int = struct.unpack("i", fcntl.ioctl(probe, termios.TIOCOUTQ, bytes(4)))[0]
    return count


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
