"""The module `socket` on the machines of a `Lan`: names, ports, streams and datagrams."""

import errno
import os
import socket
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from coxless_traces.simulation.loops.launchers.lan import Lan, Machine
from coxless_traces.simulation.loops.savepoints.sockets import End, Sockets

Address = tuple[str, int]
_RETRANSMIT = 1.0
"""Seconds between two attempts of the kernel to connect."""


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class LanSockets(Sockets):
    """No free port is given out twice in a run."""

    def __init__(self, lan: Lan, duplicate: Callable[[int], int]) -> None:
        super().__init__(lan, duplicate)
        self.lan, self.free_ports = lan, count(32768)
        self.ports: dict[tuple[Machine, type, int], Port] = {}
        vars(self)["socket"] = self._socket

    def _socket(self, family: int, kind: int = socket.SOCK_STREAM) -> End:
        if family == socket.AF_UNIX:
            return End(self)
        return Port(self) if kind == socket.SOCK_STREAM else _Datagrams(self)

    def gethostname(self) -> str:
        return self.lan.here.name

    def getaddrinfo(self, host: str, port: int, family: int = 0, type: int = 0) -> list[tuple[Any, ...]]:
        return [] if family == socket.AF_INET6 else [(socket.AF_INET, type, 0, "", (self.lan.resolve(host), port))]

    def getnameinfo(self, address: Address, flags: int) -> tuple[str, str]:
        self._scheduler.sleep(self.lan.lookup_time)
        return address[0], str(address[1])

    def create_server(self, address: Address, **_: object) -> End:
        port = Port(self)
        port.bind(address)
        port.accepts = port.arrive
        return port

    def reach(self, address: Address, timeout: float) -> "Port":
        """Wait for the handshake with a listener. Raises OSError."""
        lan, scheduler = self.lan, self._scheduler
        host, deadline = lan.resolve(address[0]), scheduler.now + timeout
        while lan.connected_at(lan.here, lan.by_address[host]) > scheduler.now:
            scheduler.sleep(min(_RETRANSMIT, deadline - scheduler.now))
            if scheduler.now >= deadline:
                raise TimeoutError("timed out")
        port = self.ports.get((lan.by_address[host], Port, address[1]))
        scheduler.sleep(lan.latency())
        if port is None or port.accepts is None:
            raise _error(errno.ECONNREFUSED)
        return port

    def create_connection(self, address: Address, timeout: float) -> End:
        listener, end = self.reach(address, timeout), Port(self)
        assert listener.accepts is not None
        end.peer = Port(self, listener)
        end.peer.peer, end.peer._address, end._address = end, listener.getsockname(), (self.lan.here.address, 0)
        end.settimeout(timeout)
        listener.accepts(end.peer)
        return end


class Port(End):
    """A TCP socket."""

    family = socket.AF_INET

    def __init__(self, sockets: LanSockets, listener: End | None = None) -> None:
        super().__init__(sockets, listener)
        self.accepts: Callable[[End], object] | None = None
        self._module, self._lan = sockets, sockets.lan
        self._machine = self._lan.machine_of(self.owner)

    def bind(self, address: Any) -> None:
        if address[0] != self._machine.address:
            raise _error(errno.EADDRNOTAVAIL)
        number = address[1] or next(self._module.free_ports)
        key = self._machine, type(self), number
        if key in self._module.ports and not self._module.ports[key]._error:
            raise _error(errno.EADDRINUSE)
        self._address, self._module.ports[key] = (address[0], number), self

    def getpeername(self) -> object:
        return self.peer.getsockname()

    def fail(self, number: int) -> None:
        self.accepts = None
        super().fail(number)

    def _carry(self, data: bytes) -> None:
        lan = self._lan
        if self.peer._error:
            return
        if lan.refuses(self.owner, self.peer.owner):
            self.fail(errno.ECONNRESET)
            return
        self._arrives = max(self._arrives, lan.open_at(self._machine, lan.machine_of(self.peer.owner)) + lan.latency())
        lan.scheduler.call_at(self._arrives, partial(self._deliver, data))

    def _deliver(self, data: bytes) -> None:
        if self._machine.is_on and not (data and self._error == errno.ETIMEDOUT):
            super()._deliver(data)


class _Datagrams(Port):
    """A UDP socket."""

    def connect(self, address: Any) -> None:
        self._target: Address = address
        self.bind((self._machine.address, 0))

    def send(self, data: bytes) -> None:
        self.sendto(data, self._target)

    def sendto(self, data: bytes, address: Address) -> None:
        lan, now = self._lan, self._lan.scheduler.now
        target = lan.by_address[address[0]]
        port = self._module.ports.get((target, _Datagrams, address[1]))
        if port is not None and lan.open_at(self._machine, target) <= now:
            lan.scheduler.call_at(now + lan.latency(), partial(port.arrive, (data, self._address)))

    def recvfrom(self, size: int) -> tuple[bytes, Address]:
        data, sender = self.take()
        return data[:size], sender

    def recv(self, size: int) -> bytes:
        return self.recvfrom(size)[0]
