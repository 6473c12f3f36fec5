"""Calls between the launchers of a replay. They run in the caller's thread, so no load can make one time out."""

import json
import os
from collections.abc import Callable

from coxless._internal.codec import Json as Message
from coxless.launcher.wire import Answer, Callee, Check, Sink, Wire


class Network:
    """A fake network that connects the launchers of one replay by direct function calls, in one process."""

    def __init__(self) -> None:
        self._wires: list[DirectWire] = []

    def listen(self, address: str, answer: Callable[[Message], Answer], silence: float) -> Wire:
        """Add an RPC endpoint for one launcher to this fake network, and return it.

        `answer` handles each incoming message. `address` and the timeout `silence` are ignored: they are there to match
        the constructor of the real endpoint.
        """
        self._wires.append(DirectWire(self._wires, answer))
        return self._wires[-1]


class DirectWire(Wire):
    """A launcher's RPC endpoint in a replay, which calls the other launchers directly instead of through sockets.

    Messages are still encoded as JSON and decoded again, and the bytes of savepoints are still copied.
    """

    def __init__(self, wires: list[DirectWire], answer: Callable[[Message], Answer]) -> None:
        self._wires, self._answer, self._received = wires, answer, 0
        self.port = len(wires)
        self.secret = f"{self.port:032x}"

    def call(self, peer: Callee, message: Message, check: Check, sink: Sink | None = None) -> Message:
        if (callee := self._wires[peer.port]).secret != peer.secret:
            raise ConnectionResetError("the connection is closed")
        answer, extents = callee._answered(_transmitted(message))
        if "error" in answer:
            raise ConnectionError(str(answer["error"]))
        for file, offset, length in extents:
            self._count(sink, memoryview(os.pread(file.descriptor, length, offset)))
        return _transmitted(answer)

    def forget(self) -> None:
        """Do nothing: there are no connections to close."""

    def close(self) -> None:
        self._answer = _refuse


def _refuse(_: Message) -> Answer:
    raise ConnectionRefusedError("the launcher has ended")


def _transmitted(message: Message) -> Message:
    return dict(json.loads(json.dumps(message)))
