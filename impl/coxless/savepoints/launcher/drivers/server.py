"""The launcher's socket, with a thread for each rank, so that an answer can wait."""

import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Self

from coxless._internal.codec import encode
from coxless._internal.threads import ThreadFailure
from coxless.savepoints import calls, messages
from coxless.savepoints.exit_codes import ExitCode
from coxless.savepoints.faults import Raised

logger = logging.getLogger(__name__)

Reply = tuple[object, Sequence[int]]
"""An answer, and descriptors that are closed when it is sent."""


@dataclass(eq=False)
class Start:
    """One start of this machine's ranks, and what they have said. Its sets and `rows` count them from 0."""

    number: int
    ranks: range
    """Their numbers in the job."""
    world_size: int
    page: int
    rows: list[memoryview]
    began: float = field(default_factory=time.time)
    attached: set[int] = field(default_factory=set)
    """The ranks that have called `track`."""
    restarted: bool = False
    """The job has had an earlier start. All machines agree in that."""
    begun: bool = False
    """Its savepoint is chosen."""
    running: set[int] = field(default_factory=set)
    """Those that have resumed, or begun to train."""
    finished: set[int] = field(default_factory=set)
    exiting: dict[int, calls.Written] = field(default_factory=dict)
    """The copies that wait for their rank's exit code."""
    wrapped: dict[int, ExitCode] = field(default_factory=dict)
    """For each rank whose tracked process runs behind a wrapper."""
    raised: dict[int, Raised] = field(default_factory=dict)
    """In the order of their arrival."""
    earlier_step: int | None = None
    """See `calls.Running`."""
    verdicts: dict[int, calls.Checked] = field(default_factory=dict)
    """Of the check of its resume, each with its reason."""
    drilled: bool = False
    """`--drill` has had its first rank killed."""
    timeout: float = 0.0
    """The longest time (s) that a collective of the script may take; 0 if that is not known."""
    released: bool = False
    """No rank has to wait for the launcher any more."""
    refusal: str = ""
    """Why the script cannot train with this number of ranks."""

    @classmethod
    def new(cls, number: int, ranks: range, world_size: int) -> Self:
        """A start with a new page, which the caller closes."""
        page = messages.new_page(len(ranks))
        return cls(number, ranks, world_size, page, messages.rows_of(page))


@dataclass
class Peer:
    """The process at the other end of a connection, once it has said who it is."""

    start: Start | None = None
    rank: int = -1


class Server:
    """Listens from its construction until `close`."""

    def __init__(self, answer: Callable[[Peer, calls.Call[Any]], Reply]) -> None:
        """answer: called in the connection's thread. ConnectionError from it ends the connection."""
        self.failure = ThreadFailure("accepts the connections of the ranks")
        self.name = f"coxless-savepoints-{os.urandom(12).hex()}"
        self._answer = answer
        self._connections: set[socket.socket] = set()
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.settimeout(None)
        self._listener.bind(f"\0{self.name}")
        self._listener.listen(socket.SOMAXCONN)
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="coxless-savepoints", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            with self.failure:
                self._accept()
        finally:  # only this thread knows the last connection
            for each in (self._listener, *self._connections):
                with suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)
            self._listener.close()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                if self._closing:
                    return
                raise
            self._connections.add(connection)
            connection.settimeout(None)
            threading.Thread(target=self._serve, args=(connection,), name="coxless-rank", daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        peer = Peer()
        try:
            while messages.is_own_user(connection):
                message, _ = messages.receive(connection)
                if isinstance(call := calls.decode(message), calls.Watch | calls.GetExitPipe):
                    call = type(call)(messages.pid_of(connection))
                answer, descriptors = self._answer(peer, call)
                try:
                    messages.send(connection, encode(answer) | {"call": message["call"]}, descriptors)
                finally:
                    for descriptor in descriptors:
                        os.close(descriptor)
        except ConnectionError:
            logger.debug("rank %d has closed its connection for savepoints", peer.rank)
        except Exception:  # the rank gets an error, too
            logger.exception("the launcher cannot serve the savepoints of rank %d", peer.rank)
        finally:
            self._connections.discard(connection)
            connection.close()

    def close(self) -> None:
        """End all connections."""
        self._closing = True
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
