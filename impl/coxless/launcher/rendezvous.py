"""What the launchers of a torchrun line do before and after their ranks run.

One of them runs the store, and the others wait for it. Each takes a node rank. At the end they wait for each other, so
that the store stays while a rank needs it, and the next job of a script does not meet this one's store.
"""

import contextlib
import logging
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from coxless.errors import AddressError, CoxlessError, StoreUnreachableError
from coxless.events import happened
from coxless.launcher import supervisor
from coxless.launcher.events import Event, Kind
from coxless.launcher.placement import Placement, Rendezvous, nodes
from coxless.launcher.replica import Replica, ReplicaSupervisor
from coxless.launcher.signals import STOPPING, handling
from coxless.launcher.watch.store_server import SupervisedServer
from coxless.protocol.operations import ConnectionBroken
from coxless.runtime.config import Settings
from coxless.runtime.run_identity import prefix_of, wanted_run
from coxless.stores.address import is_loopback, redacted
from coxless.stores.blocking_calls import start_in_torch
from coxless.stores.connect import connect
from coxless.stores.connection import Connection
from coxless.stores.listening import resolve
from coxless.stores.outage import Outage
from coxless.stores.torch_stores import CONNECT_TIMEOUT, close_store

logger = logging.getLogger(__name__)

Say = Callable[[str], None]

_PATIENCE = timedelta(minutes=10)
"""How long a launcher waits for the store, as with torchrun."""
_EXIT_BARRIER = 300.0
"""Seconds that a launcher without the store waits for the others at its end, as with torchrun."""
_SILENCE, _SHORTEST_SILENCE = 30.0, 5 * nodes.BEAT
"""Seconds after which a launcher counts as gone: the heartbeat timeout, by default and at least."""
_LAST_WORDS = timedelta(seconds=10)
"""How long the store stays after a signal, for ranks elsewhere that were stopped at the same time."""


@dataclass(frozen=True)
class Place:
    """The ranks of this machine and their store, with nothing left open."""

    ranks: int
    first_rank: int
    given_world_size: int | None
    store: str | None
    host: str
    port: int
    run_id: str | None
    supervisors: list[supervisor.Supervisor] = field(default_factory=list)
    """Those that `supervisor` has made."""

    @property
    def world_size(self) -> int:
        """The number of ranks on all machines."""
        return self.given_world_size or self.first_rank + self.ranks

    def supervisor(self, command: Sequence[str], **options: Any) -> supervisor.Supervisor:
        """A Supervisor for these ranks. `options` are its other arguments."""
        made = supervisor.Supervisor(
            command,
            ranks=self.ranks,
            first_rank=self.first_rank,
            world_size=self.given_world_size,
            store=self.store,
            host=self.host,
            port=self.port,
            run_id=self.run_id,
            **options,
        )
        self.supervisors.append(made)
        return made

    def replica_supervisor(self, command: Sequence[str], **options: Any) -> ReplicaSupervisor:
        """As `supervisor`, where these ranks are one replica of a sharded model."""
        replica = Replica(self.first_rank // self.ranks, self.world_size // self.ranks, self.store, self.run_id)
        made = ReplicaSupervisor(command, replica, ranks=self.ranks, host=self.host, port=self.port, **options)
        self.supervisors.append(made)
        return made


@contextlib.contextmanager
def met(placement: Placement, environ: Mapping[str, str], say: Say) -> Iterator[Place]:
    """Meet the other launchers, where the placement asks for it. Only in the main thread.

    Args:
        placement: what the command line asks for.
        environ: the variables of the ranks.
        say: called with each line for the user, also from other threads.

    Raises:
        CoxlessError: the store cannot be started, or did not come in time.
        ValueError: the other launchers disagree with this one, or need no further one.
        SystemExit: a signal came before the ranks were started.
    """
    asked = placement
    place = Place(asked.ranks, asked.first_rank, asked.world_size, asked.store, asked.host, asked.port, asked.run_id)
    if placement.rendezvous is None:
        yield place
        return
    with contextlib.closing(_Node(placement, placement.rendezvous, environ, say)) as node:
        # Not the default action: the first process of a container has none.
        with handling(sys.exit, lambda number: None):
            number = node.arrive()
        place = replace(place, first_rank=number * place.ranks, store=node.store)
        yield place
        if place.supervisors and (code := place.supervisors[-1].exit_code) is not None:
            node.wait_for_the_others(code)


def _own_address(host: str) -> str | None:
    """Where to listen so that others reach this machine as `host`; None if that is another one. Raises AddressError."""
    address = resolve(host)
    if is_loopback(address) and not is_loopback(host):  # as Debian has its own name in /etc/hosts
        return "::" if ":" in address else "0.0.0.0"
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError:
        return None
    return address


class _Node:
    """This launcher among the others."""

    def __init__(self, placement: Placement, rendezvous: Rendezvous, environ: Mapping[str, str], say: Say) -> None:
        self.store = str(rendezvous.endpoint) if placement.store is None else placement.store
        self._rendezvous = rendezvous
        self._say = say
        self._me = nodes.Launcher.here(rendezvous.nodes, placement.ranks)
        self._prefix = prefix_of(wanted_run(placement.run_id, environ).run or "")
        settings = Settings(environ)
        joining, silence = settings.duration("COXLESS_JOIN_TIMEOUT"), settings.duration("COXLESS_HEARTBEAT_TIMEOUT")
        self._patience = (rendezvous.patience or max(joining or _PATIENCE, CONNECT_TIMEOUT)).total_seconds()
        self._deadline = time.monotonic() + self._patience
        self._silence = max(silence.total_seconds() if silence else _SILENCE, _SHORTEST_SILENCE)
        self._server: SupervisedServer | None = None
        self._closing = contextlib.ExitStack()
        self._ranks_ended, self._left = threading.Event(), threading.Event()
        self._left.set()

    # --- Before the ranks

    def arrive(self) -> int:
        """Start or await the store. Returns the node rank."""
        told = False
        while True:
            try:
                self._serve()
                connection = self._connect(timedelta(seconds=2) if self._rendezvous.endpoint else CONNECT_TIMEOUT)
                node = self._take(connection)
                break
            except (StoreUnreachableError, ConnectionBroken) as error:
                reason = str(error) or f"the store at {redacted(self.store)} has stopped answering"
            if self._rendezvous.endpoint is None:
                raise StoreUnreachableError(reason)
            reason = reason.partition(". ")[0]  # without its advice, which is for --store
            if time.monotonic() > self._deadline:
                raise StoreUnreachableError(
                    f"no launcher has started the store at {self.store} within {self._patience:g} s: start "
                    f"coxless run on that machine too, and check its name, the port and the firewall ({reason})"
                )
            if not told:
                told = True
                self._say(f"waiting up to {self._patience:g} s for the launcher at {self.store} ({reason})")
            time.sleep(0.2)
        first = node * self._me.ranks
        self._say(f"this is node {node} of {self._me.nodes}, with the ranks {first} to {first + self._me.ranks - 1}")
        self._left.clear()
        start_in_torch(lambda: self._beat(connection, node), "coxless-node")
        return node

    def _serve(self) -> None:
        """Start the store, if that is up to this launcher."""
        endpoint, serves, listen = self._rendezvous.endpoint, self._rendezvous.serves, self._rendezvous.listen
        if endpoint is None or serves is False or self._server is not None:
            return
        try:
            own = _own_address(endpoint.host)
        except AddressError:  # the name of a pod is known only a while after its start
            raise StoreUnreachableError(f"no machine is known by the name {endpoint.host!r}") from None
        if own is None and not serves:
            return
        if own is None and listen is None:
            raise AddressError(
                f"node 0 runs the store, but {endpoint.host} is not an address of this machine: give this one's as "
                "--master-addr, or add --host 0.0.0.0 if that address leads here"
            )
        try:
            with contextlib.ExitStack() as failed:
                server = SupervisedServer(listen or own or "", endpoint.port, self._report)
                failed.callback(server.close)
                server.start()
                failed.pop_all()
        except AddressError as error:
            if serves:
                raise AddressError(
                    f"node 0 cannot run the store: {str(error).partition(';')[0]}; give another --master-port or --host"
                ) from None
            return  # another launcher on this machine, or `coxless serve`, has the port
        self._server = server
        if endpoint.is_local and listen is None:
            self._say(f"only this machine reaches {endpoint}: for other machines, add --host with one of its addresses")
        elif endpoint.is_local:
            self.store = server.server.address

    def _connect(self, limit: timedelta) -> Connection:
        store = connect(self.store, timeout=limit)
        self._closing.callback(close_store, store)
        connection = Connection(store, outage=Outage(logging.DEBUG))  # the ranks tell of an outage
        self._closing.callback(connection.close)
        connection.prefix = self._prefix
        return connection

    def _take(self, connection: Connection) -> int:
        node, serves = self._rendezvous.node, self._server is not None
        if node is None or not self._rendezvous.fixed:
            return nodes.take(connection, self._me, node, serves=serves, timeout=self._silence, say=self._say)
        nodes.beat(connection, node, self._me)
        return node

    # --- While they run

    def _beat(self, connection: Connection, node: int) -> None:
        ended = False
        try:
            while not ended:
                ended = self._ranks_ended.wait(nodes.BEAT)
                if self._server is not None:
                    self._server.check()
                self._me = self._me._replace(beat=self._me.beat + 1)
                # The ranks tell what is wrong with the store. The next beat tries again.
                with contextlib.suppress(CoxlessError, ConnectionBroken, RuntimeError):
                    if connection.broken:
                        connection.reconnect(time.monotonic() + nodes.BEAT)
                    nodes.beat(connection, node, None if ended else self._me)
        finally:
            self._left.set()

    def _report(self, kind: Kind, *, pid: int | None = None, detail: str = "") -> None:
        event = Event(kind, time.monotonic(), pid=pid, detail=detail)
        fields = {"pid": pid, "restarts": 0, "code": None, "signal": None, "detail": detail}
        happened(event.name, logger, logging.DEBUG, "%s", event, rank=None, **fields)
        self._say(str(event))

    # --- After them

    def _leave(self) -> None:
        self._ranks_ended.set()
        self._left.wait(5 * nodes.BEAT)

    def wait_for_the_others(self, code: int) -> None:
        """Wait while other launchers run. `code` is the exit code of this one. A signal ends the wait."""
        stopped: list[int] = []
        with handling(stopped.append, lambda number: None):
            self._leave()
            serves = self._server is not None
            if self._rendezvous.endpoint is None or not (serves or code == supervisor.ALL_ENDED_WELL):
                return
            limit = float("inf") if serves else _EXIT_BARRIER
            if code in (*STOPPING.values(), supervisor.KILLED):
                limit = _LAST_WORDS.total_seconds()
            began, told = time.monotonic(), False
            with contextlib.suppress(CoxlessError, ConnectionBroken):  # the store has ended, so all have
                watch = nodes.Watch(self._connect(timedelta(seconds=2)), self._me.nodes, self._silence)
                while not stopped and time.monotonic() - began < limit:
                    watch.read()
                    running = sorted(set(watch.running().values()))
                    to_come = serves and code == 0 and time.monotonic() < self._deadline
                    if not running and not (to_come and watch.seen() < self._rendezvous.least):
                        return
                    if not told and time.monotonic() - began > 2:
                        told = True
                        whom = f"on {', '.join(running[:8])}" if running else "that have not started yet"
                        self._say(f"{'the store stays' if serves else 'waiting'} for the launchers {whom}")
                    time.sleep(watch.pause)

    def close(self) -> None:
        self._leave()
        if self._left.is_set():  # else its connection is still in use
            self._closing.close()
        if self._server is not None:
            self._server.close()
