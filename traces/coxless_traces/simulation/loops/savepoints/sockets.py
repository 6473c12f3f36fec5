"""Stream sockets, on which the launcher's own servers and clients run."""

import errno
import os
import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Self

from coxless_traces.simulation.machine.standins import Socket
from coxless_traces.simulation.machine.threads import Event
from coxless_traces.simulation.network.links import Network

_FIRST_PORT = 1024
_Address = tuple[str, int]


class Sockets(Socket):
    """The module `socket`. The kernel of a frozen process still accepts and acknowledges."""

    def __init__(self, network: Network, duplicate: Callable[[int], int]) -> None:
        super().__init__(socket, network.scheduler, socket=lambda family: End(self))
        self.network, self._duplicate = network, duplicate
        self.ends: list[End] = []
        self.bound: dict[object, End] = {}
        self.lossy: dict[int, float] = {}
        """Until when some of the calls from and to a machine are reset."""

    def create_server(self, address: _Address, **_: object) -> "End":
        end = End(self)
        end.bind((address[0], _FIRST_PORT + len(self.bound)))
        return end

    def create_connection(self, address: _Address, timeout: float) -> "End":
        network, ends = self.network, (self._process, self.bound[address].owner)
        if network.refuses(*ends):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        wait = network.passes_at(*ends) - self._scheduler.now + network.latency()
        self._scheduler.sleep(min(wait, timeout))
        if wait > timeout:
            raise TimeoutError("timed out")
        end = End(self)
        end.connect(address)
        return end

    def send_fds(self, end: "End", data: object, descriptors: Sequence[int]) -> None:
        end.peer.arrive(list(map(self._duplicate, descriptors)))

    def recv_fds(self, end: "End", *_: int) -> tuple[bytes, list[int]]:
        return b"", end.take() or []

    def expire(self) -> None:
        """A link was cut: break the connections whose TCP_USER_TIMEOUT it outlasts."""
        for end in self.ends:
            at = self._scheduler.now + end.patience
            if end.patience and self.network.passes_at(end.owner, end.peer.owner) > at:
                self._scheduler.call_at(at, partial(end.fail, errno.ETIMEDOUT))


class End:
    """One socket."""

    def __init__(self, sockets: Sockets, listener: "End | None" = None) -> None:
        self._sockets, self._network, self._number = sockets, sockets.network, len(sockets.ends)
        self.owner: Any = listener.owner if listener else self._network.scheduler.running()
        self.peer = self
        self.patience = self._arrives = 0.0
        self._address: object = None
        self._timeout: float | None = None
        self._error = 0
        self._inbox: deque[Any] = deque()
        self._filled = Event(self._network.scheduler)
        sockets.ends.append(self)
        self.owner.at_end.append(self.close)

    def __hash__(self) -> int:
        return self._number  # so a set of sockets has the same order in each run

    def __enter__(self) -> Self:
        return self

    def fileno(self) -> Self:
        """For `sendfile`."""
        return self

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def setsockopt(self, level: int, option: int, value: int) -> None:
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
            self.patience = value / 1000

    def getsockopt(self, *_: int) -> bytes:
        """The peer's credentials."""
        return struct.pack("iII", self.peer.owner.pid, os.geteuid(), os.getegid())

    def getsockname(self) -> object:
        return self._address

    def bind(self, address: object) -> None:
        self._address, self._sockets.bound[address] = address, self

    def listen(self, backlog: int) -> None:
        """It does once it is bound."""

    def accept(self) -> tuple["End", None]:
        return self.take(), None

    def connect(self, address: object) -> None:
        if (listener := self._sockets.bound[address])._error:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        self.peer = End(self._sockets, listener)
        self.peer.peer = self
        listener.arrive(self.peer)

    def sendall(self, data: bytes, flags: int = 0) -> None:
        self._check()
        self._carry(bytes(data))

    def recv(self, size: int) -> bytes:
        data: bytes = self.take()
        if len(data) > size or not data:
            self._inbox.appendleft(data[size:])
        return data[:size]

    def recv_into(self, buffer: memoryview) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def close(self, *_: object) -> None:
        self.fail(errno.EPIPE)

    shutdown = __exit__ = close

    def fail(self, number: int) -> None:
        """Each call raises this error from now on, and the peer comes to the end of its stream."""
        if not self._error:
            self._error = number
            self._filled.set()
            self._carry(b"")

    def take(self) -> Any:
        """Wait for bytes, descriptors or a connection."""
        if not self._inbox and not self._error:
            self._filled.clear()
            if not self._filled.wait(self._timeout):
                raise TimeoutError("timed out")
        self._check()
        return self._inbox.popleft()

    def arrive(self, item: object) -> None:
        self._inbox.append(item)
        self._filled.set()

    def _check(self) -> None:
        if self._error:
            raise OSError(self._error, os.strerror(self._error))

    def _carry(self, data: bytes) -> None:
        network, scheduler, ends = self._network, self._network.scheduler, (self.owner, self.peer.owner)
        here, there = (network.ranks[each] for each in ends)
        lossy = max(self._sockets.lossy.get(each, 0.0) for each in (here, there)) > scheduler.now
        if here == there:
            self.peer.arrive(data)
        elif network.refuses(*ends) or (lossy and scheduler.random.random() < 0.1):
            self.fail(errno.ECONNRESET)
            self.peer.fail(errno.ECONNRESET)
        else:
            self._arrives = max(self._arrives, network.passes_at(*ends) + network.latency())
            scheduler.call_at(self._arrives, partial(self._deliver, data))

    def _deliver(self, data: bytes) -> None:
        for each in (self, self.peer):
            self._network.arrives(each.owner, ("call",))
        self.peer.arrive(data)
