"""A TCP proxy between the ranks and a TCPStore. It cuts connections: at any time, or at one exact request.

    with Proxy(server.address, ranks=2) as proxy:
        coxless.join(proxy.addresses[0], ...)
        proxy.cut(1)

Each rank has an address of its own. The proxy runs in a process of its own, because some calls of torch's client hold
the GIL until the reply is there.

With parse=True the proxy reads the requests. It then numbers the connections of each rank from 0 on. Connections that
send no request are not counted, such as the library's check whether a server listens.
"""

import asyncio
import contextlib
import json
import random
import socket
import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Any, NamedTuple, Self

from coxless_traces.testkit.wire import Request, RequestParser, UnknownRequest, stable_name

CUTS = (
    "request lost",
    "request lost, reset",
    "half a request",
    "while it waits",
    "reply lost",
    "reply lost, reset",
    "half a reply",
)
"""The ways to cut a connection at a request.

request lost: the store does not get it. while it waits: the store gets it, and the connection ends before the reply.
reply lost: the store has replied, and the client does not get the reply. reset: the client gets RST instead of FIN.
"""

Delays = Mapping[str, float]
"""Seconds by which requests are delayed, by the beginning of their name. The longest beginning that fits counts."""


class Point(NamedTuple):
    """A request at which to cut the connection."""

    rank: int
    connection: int
    request: int | str
    """Its number on the connection, from 0 on; or its name as in `SentRequest`, which is the same in all runs."""
    how: str
    """One of CUTS."""


class SentRequest(NamedTuple):
    """A request that a rank has sent."""

    rank: int
    connection: int
    number: int
    request: str
    name: str
    """Its `stable_name`, and how many times it was sent on this connection."""


def ways_to_cut(request: Request) -> list[str]:
    """Those of CUTS that make a difference at this request."""
    ways = ["request lost", "request lost, reset", "half a request", "reply lost", "reply lost, reset"]
    if len(request.data) < 2:
        ways.remove("half a request")
    if request.is_blocking:
        ways.append("while it waits")
    if request.has_long_reply:
        ways.append("half a reply")
    return ways


class Proxy:
    """The proxy process, as its user sees it."""

    def __init__(self, store: str, *, ranks: int = 1, delays: Sequence[Delays] = (), parse: bool = False) -> None:
        """Start the process.

        Args:
            store: the address of the server, "host:port".
            ranks: the number of addresses.
            delays: for each rank, how long its requests are delayed, as if it were farther away. Only with `parse`.
            parse: read the requests, to list them, delay them or cut at them. Otherwise the proxy forwards any bytes.
        """
        host, _, port = store.rpartition(":")
        given = {
            "host": host,
            "port": int(port),
            "ranks": ranks,
            "delays": [*delays, *[{}] * (ranks - len(delays))],
            "parse": parse,
        }
        self._process = subprocess.Popen(
            [sys.executable, "-m", "coxless_traces.testkit.proxy", json.dumps(given)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.addresses: list[str] = [f"127.0.0.1:{number}" for number in self._answer()]
        """The address to which each rank connects."""

    def cut(self, number: int = 1, *, reset: bool = False, seed: int | None = None) -> int:
        """Cut so many of the open connections, chosen at random. Returns how many were cut."""
        return int(self._ask("cut", number=number, reset=reset, seed=seed))

    def cut_all(self, *, reset: bool = False) -> int:
        """Cut every open connection. Returns how many there were."""
        return int(self._ask("cut", number=None, reset=reset, seed=None))

    def cut_rank(self, rank: int, how: str = "now") -> int:
        """Cut every open connection of a rank.

        Args:
            rank: the rank.
            how: "now"; or at the next bytes on each connection: "half a request" or "reply lost".

        Returns:
            The number of connections.
        """
        return int(self._ask("cut_rank", rank=rank, how=how))

    def begin(self, point: Point | None = None) -> None:
        """Cut all connections, forget the requests, and number connections from 0 again; then cut at `point`."""
        self._ask("begin", point=point)

    def requests(self) -> list[tuple[SentRequest, list[str]]]:
        """The requests since `begin` in their order, each with the ways in which it could have been cut."""
        return [(SentRequest(*each), ways) for *each, ways in self._ask("requests")]

    def done(self) -> str | None:
        """The request at which the connection was cut; None if it was not cut."""
        answer: str | None = self._ask("done")
        return answer

    def close(self) -> None:
        """End the process, and with it every connection."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        self._process.wait(30)
        self._process.stdout.close()

    def _ask(self, command: str, **arguments: Any) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"command": command, **arguments}) + "\n")
        self._process.stdin.flush()
        return self._answer()

    def _answer(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the proxy has ended with exit code {self._process.wait()}")
        return json.loads(line)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


# --- The process of the proxy


class _Cut(Exception):
    """Ends a connection."""


class _Connection:
    """A connection of a rank, and the connection to the store that belongs to it."""

    def __init__(self, forwarder: _Forwarder, rank: int, client: socket.socket, server: socket.socket) -> None:
        self.forwarder, self.rank, self.client, self.server = forwarder, rank, client, server
        self.number: int | None = None
        self.count = 0
        self.names: Counter[str] = Counter()
        self.last: list[Any] = []
        """The last request of this connection, as in `_Forwarder.requests`."""
        self.parser = RequestParser()
        self.half_a_request = False
        """Whether to cut in the middle of the next bytes from the client."""
        self.at_reply: str | None = None
        """How to cut when the next reply comes."""
        self.cutting = ""
        """The request at which it is cut, for `Proxy.done`."""
        self.round = forwarder.round

    async def run(self) -> None:
        """Forward in both directions until a side closes the connection, or it is cut."""
        tasks = [asyncio.create_task(self._upward()), asyncio.create_task(self._downward())]
        self.forwarder.open[self] = tasks
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self.forwarder.open.pop(self, None)
            for task in tasks:
                task.cancel()
            for result in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(result, Exception) and not isinstance(result, _Cut | OSError):
                    self.forwarder.broken = result
            self.client.close()
            self.server.close()

    def cut(self, *, reset: bool) -> None:
        if reset:
            self.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        for task in self.forwarder.open.pop(self, []):
            task.cancel()

    async def _upward(self) -> None:
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(self.client, 65536):
            if self.half_a_request:
                await loop.sock_sendall(self.server, data[: len(data) // 2])
                self._end("half a request")
            if not self.forwarder.parse:
                await loop.sock_sendall(self.server, data)
                continue
            try:
                requests = self.parser.feed(data)
            except UnknownRequest:
                if self.number is not None:
                    raise
                # Every client of the store begins with a request that is known. This one looks for a server that had
                # the port before, so the store does not need to hear it.
                raise _Cut from None
            for request in requests:
                await self._forward(request)

    async def _forward(self, request: Request) -> None:
        loop = asyncio.get_running_loop()
        if request.name == "validate":
            self.number = self.forwarder.next_number(self.rank)
        assert self.number is not None
        number, self.count = self.count, self.count + 1
        name = stable_name(request)
        self.names[name] += 1
        name = f"{name} #{self.names[name]}"
        if request.name == "cancel_wait":  # after a timeout: one reply answers both requests
            self.at_reply = None
            self.last[-1:] = [[way for way in self.last[-1] if not way.startswith("reply lost")]]
        self.last = [self.rank, self.number, number, str(request), name, ways_to_cut(request)]
        how = None
        if self.round == self.forwarder.round:
            self.forwarder.requests.append(self.last)
            point = self.forwarder.point
            if point is not None and point[:2] == (self.rank, self.number) and point.request in (number, name):
                # A way that does not fit: in this run it is another request than in the run that chose the point.
                how = point.how if point.how in ways_to_cut(request) else "request lost"
                self.forwarder.point, self.cutting = None, f"{request}: {how}"
        delays = self.forwarder.delays[self.rank]
        if beginnings := [beginning for beginning in delays if name.startswith(beginning)]:
            await asyncio.sleep(delays[max(beginnings, key=len)])
        if how is None:
            await loop.sock_sendall(self.server, request.data)
        elif how.startswith("request lost"):
            self._end(how)
        elif how == "half a request":
            await loop.sock_sendall(self.server, request.data[: len(request.data) // 2])
            self._end(how)
        else:
            if request.has_reply and how != "while it waits":
                self.at_reply = how
            await loop.sock_sendall(self.server, request.data)
            if self.at_reply is None:
                self._end(how)

    async def _downward(self) -> None:
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(self.server, 65536):
            if self.at_reply is not None:
                if self.at_reply == "half a reply":
                    await loop.sock_sendall(self.client, data[: max(1, len(data) // 2)])
                self._end(self.at_reply)
            await loop.sock_sendall(self.client, data)

    def _end(self, how: str) -> None:
        self.forwarder.done = self.cutting
        if how.endswith("reset"):
            self.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        raise _Cut


class _Forwarder:
    """Accepts the connections of all ranks, and answers the commands of `Proxy`."""

    def __init__(self, host: str, port: int, ranks: int, delays: list[Delays], parse: bool) -> None:
        self.store, self.ranks, self.delays, self.parse = (host, port), ranks, delays, parse
        self.open: dict[_Connection, list[asyncio.Task[None]]] = {}
        self.requests: list[list[Any]] = []
        self.point: Point | None = None
        self.done: str | None = None
        self.round = 0
        """How many times `begin` was called. Requests of older connections are not listed."""
        self.broken: Exception | None = None
        self._connections = [0] * ranks
        self._running: set[asyncio.Task[None]] = set()

    def next_number(self, rank: int) -> int:
        self._connections[rank] += 1
        return self._connections[rank] - 1

    async def serve(self, rank: int, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            client, _ = await loop.sock_accept(listener)
            task = asyncio.create_task(self._connect(rank, client))
            self._running.add(task)
            task.add_done_callback(self._running.discard)

    async def _connect(self, rank: int, client: socket.socket) -> None:
        server = socket.socket()
        for each in (client, server):
            each.setblocking(False)
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            await asyncio.get_running_loop().sock_connect(server, self.store)
        except OSError:  # the store is down, so the client must not connect either
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()
            server.close()
            return
        await _Connection(self, rank, client, server).run()

    def answer(self, command: str, **given: Any) -> Any:
        if self.broken is not None:
            raise self.broken
        match command:
            case "cut":
                return self._cut(given["number"], reset=given["reset"], seed=given["seed"])
            case "cut_rank":
                return self._cut_rank(given["rank"], given["how"])
            case "begin":
                self._cut(None, reset=False, seed=None)
                self.round += 1
                self.requests, self.done, self._connections = [], None, [0] * self.ranks
                self.point = Point(*given["point"]) if given["point"] else None
                return None
            case "requests":
                return self.requests
            case "done":
                return self.done
        raise ValueError(command)

    def _cut(self, number: int | None, *, reset: bool, seed: int | None) -> int:
        chosen = list(self.open)
        if number is not None:
            chosen = random.Random(seed).sample(chosen, min(number, len(chosen)))
        for connection in chosen:
            connection.cut(reset=reset)
        return len(chosen)

    def _cut_rank(self, rank: int, how: str) -> int:
        chosen = [connection for connection in self.open if connection.rank == rank]
        for connection in chosen:
            match how:
                case "now":
                    connection.cut(reset=False)
                case "half a request":
                    connection.half_a_request = True
                case "reply lost":
                    connection.at_reply = how
                case _:
                    raise ValueError(how)
        return len(chosen)


async def _main(given: dict[str, Any]) -> None:
    forwarder = _Forwarder(**given)
    listeners = [socket.create_server(("127.0.0.1", 0), backlog=512) for _ in range(forwarder.ranks)]
    for listener in listeners:
        listener.setblocking(False)
    serving = [asyncio.create_task(forwarder.serve(rank, listener)) for rank, listener in enumerate(listeners)]
    print(json.dumps([listener.getsockname()[1] for listener in listeners]), flush=True)
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        print(json.dumps(forwarder.answer(**json.loads(line))), flush=True)
    for task in serving:
        task.cancel()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_main(json.loads(sys.argv[1])))
