"""Calls between launchers, over TCP. A message is JSON, and raw bytes of slots may follow an answer.

A connection begins with the secret that its launcher has left in the store. Nothing is parsed before that.
"""

import hmac
import json
import logging
import os
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from coxless.errors import CoxlessError
from coxless.savepoints.images import Extent
from coxless.savepoints.messages import Message

logger = logging.getLogger(__name__)

Answer = tuple[Message, Sequence[Extent]]
Sink = Callable[[memoryview], None]
Check = Callable[[], None]
"""Called several times a second during a wait. What it raises ends the wait."""

_LENGTHS = struct.Struct("<IQ")
"""Of the JSON, and of the raw bytes."""
_BUFFER = 512 << 10
_SLICE = 0.2
_HANDSHAKE = 3.0
"""Seconds."""


class Callee(Protocol):
    """Where another launcher's `Wire` listens."""

    @property
    def member(self) -> str:
        """A name that no other launcher has."""

    @property
    def address(self) -> str:
        """An IP address."""

    @property
    def port(self) -> int:
        """Its TCP port."""

    @property
    def secret(self) -> str:
        """It answers only calls that begin with this."""


class Wire:
    """Listens from its construction until `close`. Any thread may call."""

    def __init__(self, address: str, answer: Callable[[Message], Answer], silence: float) -> None:
        """Raises OSError.

        Args:
            address: An IP address of this machine.
            answer: Called in the thread of a connection. The caller gets its OSError.
            silence: A connection breaks when the other host has acknowledged nothing for so many seconds.
        """
        self.secret = os.urandom(16).hex()
        self._answer, self._silence = answer, silence
        self._idle: dict[str, list[socket.socket]] = {}
        self._served: set[socket.socket] = set()
        self._lock, self._received = threading.Lock(), 0
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self._listener = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
        self._listener.settimeout(None)
        self.port: int = self._listener.getsockname()[1]
        self._closed = threading.Event()
        threading.Thread(target=self._accept, name="coxless-peers", daemon=True).start()

    def call(self, peer: Callee, message: Message, check: Check, sink: Sink | None = None) -> Message:
        """Return the peer's answer, and give its raw bytes to the sink, in pieces. Raises OSError."""
        with self._lock:
            idle = self._idle.get(peer.member)
            kept = idle.pop() if idle else None
        connection = kept or socket.create_connection((peer.address, peer.port), _HANDSHAKE)
        try:
            connection.settimeout(self._silence)
            if kept is None:
                self._configure(connection)
                connection.sendall(peer.secret.encode(), socket.MSG_NOSIGNAL)
            _send(connection, message, ())
            connection.settimeout(_SLICE)
            answer = _receive(connection, check, partial(self._count, sink))
        except BaseException:
            with self._lock:  # if the link has broken the others too, each would fail one more call
                others = self._idle.pop(peer.member, [])
            for each in (connection, *others):
                each.close()
            raise
        with self._lock:
            self._idle.setdefault(peer.member, []).append(connection)
        if "error" in answer:
            raise ConnectionError(str(answer["error"]))
        return answer

    def _count(self, sink: Sink | None, piece: memoryview) -> None:
        self._received += len(piece)
        if sink is not None:
            sink(piece)

    def progress(self) -> Callable[[], bool]:
        """A function that tells whether raw bytes have come since its last call."""
        seen = self._received

        def moved() -> bool:
            nonlocal seen
            before, seen = seen, self._received
            return seen != before

        return moved

    def forget(self) -> None:
        """Close the connections that wait for the next call."""
        with self._lock:
            idle, self._idle = self._idle, {}
        for connections in idle.values():
            for each in connections:
                each.close()

    def close(self) -> None:
        """End all connections."""
        self._closed.set()
        self.forget()
        for each in (self._listener, *self._served):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _configure(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        limit = min(int(1000 * self._silence), 1 << 30)
        options = {
            socket.TCP_NODELAY: 1,
            socket.TCP_KEEPIDLE: 2,
            socket.TCP_KEEPINTVL: 1,
            socket.TCP_USER_TIMEOUT: limit,
        }
        for option, value in options.items():
            connection.setsockopt(socket.IPPROTO_TCP, option, value)

    def _accept(self) -> None:
        with self._listener:
            while not self._closed.is_set():
                try:
                    connection, _ = self._listener.accept()
                except OSError:  # closed, or out of descriptors for a moment
                    self._closed.wait(_SLICE)
                    continue
                self._served.add(connection)
                threading.Thread(target=self._serve, args=(connection,), name="coxless-peer", daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError):
            connection.settimeout(self._silence)
            if hmac.compare_digest(_bytes(connection, len(self.secret), None), self.secret.encode()):
                connection.settimeout(None)
                self._configure(connection)
                while True:
                    _send(connection, *self._answered(_receive(connection, None, None)))
        self._served.discard(connection)

    def _answered(self, message: Message) -> Answer:
        try:
            return self._answer(message)
        except (OSError, CoxlessError, LookupError, TypeError, ValueError) as error:
            logger.debug("a call of another launcher has failed", exc_info=True)
            return {"error": str(error)}, ()


def _send(connection: socket.socket, message: Message, extents: Sequence[Extent]) -> None:
    text = json.dumps(message).encode()
    connection.sendall(_LENGTHS.pack(len(text), sum(each.length for each in extents)) + text, socket.MSG_NOSIGNAL)
    for file, offset, length in extents:
        position, end = offset, offset + length
        while position < end:
            if not (sent := os.sendfile(connection.fileno(), file.descriptor, position, end - position)):
                raise ConnectionError("the slot was cut short")
            position += sent


def _receive(connection: socket.socket, check: Check | None, sink: Sink | None) -> Message:
    length, raw = _LENGTHS.unpack(_bytes(connection, _LENGTHS.size, check))
    try:
        message = dict(json.loads(_bytes(connection, length, check)))
    except (ValueError, TypeError, RecursionError):
        raise ConnectionError("it is no launcher that answers") from None
    _stream(connection, raw, check, sink or (lambda piece: None))
    return message


def _bytes(connection: socket.socket, size: int, check: Check | None) -> bytearray:
    data = bytearray()
    _stream(connection, size, check, data.extend)
    return data


def _stream(connection: socket.socket, size: int, check: Check | None, sink: Sink) -> None:
    buffer = memoryview(bytearray(min(size, _BUFFER)))
    while size:
        try:
            received = connection.recv_into(buffer[:size])
        except TimeoutError as error:
            if check is None or error.errno is not None:  # the kernel's has a number
                raise
        else:
            if not received:
                raise ConnectionResetError("the connection is closed")
            sink(buffer[:received])
            size -= received
        if size and check is not None:
            check()
