"""`coxless run --sharded`: the ranks of this machine are one host in a crew of hosts.

They are supervised as a job of their own, on a store of this machine. What the other hosts need to know is written to
the job's store: that this one is dead, or has ended for good.
"""

import contextlib
import logging
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from coxless.errors import CoxlessError
from coxless.launcher.dead_marks import DeadMarker, connection_to, expect_ranks
from coxless.launcher.event_log import EventLog
from coxless.launcher.events import Event, Kind
from coxless.launcher.output import OnLine, print_line
from coxless.launcher.rank import Hang, Rank
from coxless.launcher.supervisor import Supervisor
from coxless.launcher.watch.hangs import Hangs
from coxless.launcher.watch.store_server import SupervisedServer
from coxless.protocol import keys
from coxless.protocol.notes import ProcessNote, parse_as
from coxless.protocol.operations import ConnectionBroken
from coxless.protocol.variables import variable
from coxless.runtime import admission
from coxless.runtime.config import NCCL
from coxless.runtime.launchers import JOB_RUN_ID, JOB_STORE
from coxless.runtime.run_identity import prefix_of, wanted_run
from coxless.runtime.secret import read_token
from coxless.stores.address import normalized, parse
from coxless.stores.connection import Connection, LazyConnection
from coxless.stores.outage import Outage

logger = logging.getLogger(__name__)

_UNNAMED = "sharded"
"""The run of launchers that have no name for it. One of them has started the store, so no other run is there."""
_INTERVAL = 1.0
"""Seconds between two looks at the job's store."""
_GROUP_WITHIN = 5.0
"""Seconds after which ranks that have begun to make a process group are taken to wait in vain."""
_GROUP_OF_ALL = (
    "the script makes a process group itself. With --sharded, one of all WORLD_SIZE ranks never connects: leave out "
    "init_process_group(), and shard the model over crew.device_mesh()"
)


class Replica(NamedTuple):
    """The place of this machine in the job."""

    number: int
    replicas: int
    store: str | None
    """The job's store; None: it is started here."""
    run_id: str | None


def replica_environment(*, rank: int, ranks: int, replicas: int, store: str, run_id: str) -> dict[str, str]:
    """The variables that differ from those of a job of this machine alone. All but `ranks` are of the whole job."""
    return {
        **dict.fromkeys(("RANK", "ROLE_RANK"), str(rank)),
        **dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE"), str(replicas * ranks)),
        **dict.fromkeys((JOB_RUN_ID, "TORCHELASTIC_RUN_ID"), run_id),
        "GROUP_RANK": str(rank // ranks),
        "GROUP_WORLD_SIZE": str(replicas),
        JOB_STORE: store,
    }


class ReplicaSupervisor(Supervisor):
    """A `Supervisor` for one replica. Its methods count ranks within the machine; callbacks and RANK within the job."""

    def __init__(
        self,
        command: Sequence[str],
        replica: Replica,
        *,
        ranks: int,
        host: str = "127.0.0.1",
        port: int = 0,
        on_event: Callable[[Event], None] | None = None,
        on_line: OnLine = print_line,
        **options: Any,
    ) -> None:
        """`host` and `port` are for the job's store, if it is started here. See `Supervisor` for the other options."""
        first = replica.number * ranks

        def tell(event: Event) -> None:
            if on_event is not None:
                on_event(event if event.rank is None else replace(event, rank=first + event.rank))

        super().__init__(
            command,
            ranks=ranks,
            on_event=tell,
            on_line=lambda rank, stream, line: on_line(first + rank, stream, line),
            run_id=f"replica{replica.number}-{uuid.uuid4().hex[:8]}",
            **options,
        )
        self._replica, self._replica_number = replica, replica.number
        self._job_events = EventLog(on_event)  # not recorded: the recording is about this replica's own store
        self._job_store = replica.store and normalized(replica.store)
        if self._job_store is not None:
            parse(self._job_store)
        self._job_run = wanted_run(replica.run_id).run or (_UNNAMED if replica.replicas > 1 else uuid.uuid4().hex[:8])
        self._job_address = host, port
        self._job_server: SupervisedServer | None = None
        self._delegate: _Delegate | None = None

    def start(self) -> None:
        """As `Supervisor.start`, after the job's store is there."""
        try:
            if self._job_store is None:
                self._job_server = SupervisedServer(*self._job_address, self._report_job_store)
                self._job_server.start()
                self._job_store = self._job_server.server.address
            token = self._auth_token = self._auth_token or read_token({**os.environ, **self._environment})
            with contextlib.closing(connection_to(self._job_store)) as connection:
                if self._job_server is not None or (self._failover is not None and self._failover.is_host):
                    admission.insist(connection, token)
                with contextlib.suppress(ConnectionBroken):  # the ranks check it, too
                    admission.enter(connection, token, prefix_of(self._job_run))
            expect_ranks(self._job_store, self._job_run, [self._replica.number])
            host = Rank(self._replica.number, self._restart, self._report)
            self._delegate = _Delegate(self._job_store, self._job_run, host, list(self._ranks.values()))
        except BaseException:
            self.stop()
            raise
        super().start()
        assert self._watcher is not None
        self._watcher.groups.despite_a_crew = True  # the ranks of a sharded model have a process group of their own
        self._watcher.groups.first_rank = self._replica.number * len(self._ranks)
        if self._replica.replicas > 1:
            threading.Thread(target=self._warn_of_a_group_of_all, name="coxless-group-hint", daemon=True).start()

    def _warn_of_a_group_of_all(self) -> None:
        """Say why the ranks hang, if the script makes torch's process group from the variables of the whole job."""
        had_group = False
        with contextlib.suppress(ConnectionBroken, CoxlessError, RuntimeError):
            while True:
                time.sleep(_GROUP_WITHIN)
                if self._closed or any(rank.joined for rank in self._ranks.values()):
                    return
                if had_group:
                    logger.warning(_GROUP_OF_ALL)
                    return
                with contextlib.closing(connection_to(self.store_address, outage=Outage(logging.DEBUG))) as connection:
                    had_group = any(key.startswith("default_pg/0") for key in connection.list_keys())

    def _follow_the_store(self) -> None:
        super()._follow_the_store()
        if self._failover is not None and self._delegate is not None:
            self._job_store = self._delegate.marker.address = self._failover.store

    def poll(self) -> bool:
        """As `Supervisor.poll`."""
        if self._job_server is not None:
            self._job_server.check()
        return super().poll()

    @property
    def _lost_the_store(self) -> bool:
        return super()._lost_the_store or (self._job_server is not None and self._job_server.lost)

    def _place_of(self, rank: int, store: str) -> dict[str, str]:
        assert self._job_store is not None
        size = len(self._ranks)
        # The script may make its group before `device_mesh` could set these.
        nccl = {name: variable(name, os.environ) or value for name, value in NCCL.items()}
        return (
            nccl
            | super()._place_of(rank, store)
            | replica_environment(
                rank=self._replica.number * size + rank,
                ranks=size,
                replicas=self._replica.replicas,
                store=self._job_store,
                run_id=self._job_run,
            )
        )

    def _report(self, kind: Kind, rank: int | None = None, **details: Any) -> None:
        if kind is Kind.EXITED and rank == 0 and self._delegate is not None:
            self._delegate.leader_ended(restarts=self._shutdown is None)
        super()._report(kind, rank, **details)

    def _report_job_store(self, kind: Kind, *, pid: int | None = None, detail: str = "") -> None:
        self._job_events.report(Event(kind, time.monotonic(), pid=pid, detail=detail))

    def _close(self) -> None:
        if self._delegate is not None:
            # After a signal another launcher may take this place, so the other hosts may wait for that.
            is_replaced = any(rank.is_replaced for rank in self._ranks.values())
            self._delegate.close(for_good=self._stop_code is None and not is_replaced)
        super()._close()
        if self._job_server is not None:
            self._job_server.close()


class _Delegate:
    """Looks after this host's member in the job's store, on a thread of its own."""

    def __init__(self, address: str, run_id: str, host: Rank, ranks: list[Rank]) -> None:
        """host: stands for the member, and never has a process."""
        self._prefix, self._host, self._ranks = prefix_of(run_id), host, ranks
        self.marker = DeadMarker(address, lambda rank, tokens: None, run_id=run_id)
        self._hangs = Hangs([host])
        self._wake = threading.Event()
        self._leader_ended = self._restarts = self._closing = False
        self._thread = threading.Thread(target=self._run, name="coxless-replica", daemon=True)
        self._thread.start()

    def leader_ended(self, *, restarts: bool) -> None:
        """Have the member marked dead: no rank may be left here that could do so."""
        self._restarts, self._leader_ended = restarts, True
        self._wake.set()

    def close(self, *, for_good: bool) -> None:
        """End the threads. for_good: the other hosts need not wait for this one."""
        self._closing = True
        self._wake.set()
        self._thread.join(2.0)
        if for_good:
            self.marker.abandon(self._host.number)
        self.marker.close()

    def _run(self) -> None:
        address, connection = self._connect_later()
        looked, last = time.monotonic(), False
        while not last:
            self._wake.wait(_INTERVAL)
            self._wake.clear()
            last = self._closing
            if address != self.marker.address:  # the store has moved
                connection.close()
                address, connection = self._connect_later()
            before, looked = looked, time.monotonic()
            try:
                self._look(connection.get(), min(looked - before, 2 * _INTERVAL))
            except (ConnectionBroken, CoxlessError, RuntimeError, ValueError) as error:
                logger.debug("the job's store cannot be watched: %s", error)
        with contextlib.suppress(CoxlessError):
            connection.close()

    def _connect_later(self) -> tuple[str, LazyConnection]:
        address = self.marker.address
        return address, LazyConnection(lambda: connection_to(address, outage=Outage(logging.DEBUG)), _INTERVAL)

    def _look(self, connection: Connection, seconds: float) -> None:
        ended, self._leader_ended = self._leader_ended, False  # a mark that comes later could hit the successor
        host = self._host
        note = parse_as(ProcessNote, connection.read(self._prefix + keys.process_note(host.number)))
        host.token = self._prefix + note.member if note is not None and note.host == socket.gethostname() else None
        if host.token is None:
            return
        if ended:
            self.marker.mark(host.number, [host.token])
            self.marker.announce_restart([host.token] * self._restarts)
        self._hangs.look(connection, seconds)
        hang, host.hang = host.hang, None
        # The ranks of a host notice when one of them hangs. When all do, only the other hosts can tell.
        leader = self._ranks[0].process
        if hang is None or note is None or leader is None or leader.pid not in (note.pid, _group_of(note.pid)):
            return
        for rank in self._ranks:
            if (token := rank.token) is not None and (process := rank.process) is not None:
                # Under a shell script only the leader's Python is known, and can be asked for its stacks.
                pid = process.pid if leader.pid == note.pid else note.pid
                rank.hang = Hang(token, pid, hang.reason)


def _group_of(pid: int) -> int | None:
    with contextlib.suppress(OSError, OverflowError):
        return os.getpgid(pid) if pid > 0 else None
    return None
