"""Detects a dead rank or a vanished machine before the heartbeat timeout, by idle TCP connections between the ranks.

Each rank holds such a connection to a few others, and reports a member in the store in two cases:

- The connection is closed, and no new one is answered. The kernel closes it once it has freed the process's memory.
- The member's kernel has answered nothing for a heartbeat interval, and no heartbeat has come meanwhile. A process that
  is only frozen, or holds the GIL, has a kernel that answers. One behind a cut link has heartbeats.

To the protocol a report is a suspicion. It is a guess, unlike a supervisor's mark `dead`: the suspect's next heartbeat
voids it, and as with an eviction, only a rank that holds the state closes a barrier because of it.

Without `coxless run`, only the heartbeat timeout tells of a rank that dies before its first step or together with all
its watchers, and of one that native code has forked. The same holds where no connection gets through on Gloo's
interface, and between the hosts of a crew of hosts.
"""

import logging
import math
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from coxless.errors import CorruptStoreError, PeerUnreachableError
from coxless.protocol import keys
from coxless.protocol.notes import HealthReport, encode_note, health_of, parse_as
from coxless.protocol.text import printable
from coxless.protocol.values import Member
from coxless.runtime.config import Timing
from coxless.runtime.failure_detector import FailureDetector
from coxless.runtime.housekeeping import Housekeeper
from coxless.runtime.peers import links
from coxless.runtime.peers.links import End
from coxless.runtime.peers.reports import Report, report_closed, write_report
from coxless.stores.connection import Connection

logger = logging.getLogger(__name__)

WATCHED = 8
"""A rank watches at most this many participants of an epoch, and is watched by as many."""
_FIRST_RETRY, _LAST_RETRY = 0.01, 60.0
"""The bounds (s) of the exponential backoff while a member has no address, or does not answer there."""
_SHORTEST_LIFE = 0.1
"""The least time (s) between two connections to a member that answers, in case each is closed at once."""
_HEAD_START = 0.1
"""The longest wait (s) for a new epoch's connections. It lets a death in the first iterations be noticed."""
_SECOND_REPORT_AFTER = 0.5
"""The delay (s) before a report is repeated: a dead process's last heartbeat may arrive late and void the first."""
_PROBE_TIMEOUT = 1.0
"""The longest wait (s) for a new connection to a silent machine, and so the time between two reads of its heartbeat."""
_WARN_AFTER = 10.0
"""A member that has never answered is logged after so many seconds."""


def overdue_after(timing: Timing) -> float:
    """Return for how many seconds a silent machine's heartbeat has to stay the same before it is reported.

    That is a little more than one interval. It grows with the timeout, for those who want to sit out longer outages.
    """
    return 0.1 + max(timing.heartbeat_interval.total_seconds(), timing.heartbeat_timeout.total_seconds() / 6)


def watched_by(me: Member, participants: Sequence[Member]) -> list[Member]:
    """Return the participants whose death `me` watches for: the next rank, and others spread evenly over the ranks.

    The spread gives each rank a watcher on another machine, whether ranks are placed in blocks or round-robin.
    """
    size, index = len(participants), participants.index(me)
    offsets = {max(1, step * size // WATCHED) for step in range(WATCHED)} if size > WATCHED + 1 else range(1, size)
    return [participants[(index + offset) % size] for offset in sorted(offsets)]


class Contact(NamedTuple):
    """The state of a connection that watches one member: how it last ended, the retry delay, and if it seems dead."""

    end: End = End.UNANSWERED
    """How the last connection ended."""
    pause: float = 0.0
    """Seconds until the next attempt to connect."""
    suspect: bool = False


def after(contact: Contact, end: End, lasted: float) -> Contact:
    """Return the new state of the watch on a peer (retry delay, suspected dead or not) after a connection has ended.

    `contact` is the previous state, `end` says how the connection ended, and `lasted` after how many seconds.

    The peer is suspected only if an established connection was closed gracefully (FIN), and the next attempt gets no
    answer. That rules out a firewall, which sends no FIN, and a proxy that closes idle connections, which lets the next
    one through.
    """
    if end is not End.UNANSWERED:
        return Contact(end, max(0.0, _SHORTEST_LIFE - lasted))
    return Contact(end, min(_LAST_RETRY, max(_FIRST_RETRY, 2 * contact.pause)), contact.end is End.CLOSED)


class DeathWatch:
    """Detects dead ranks by holding idle TCP connections to them, which close when their process dies.

    It also accepts such connections from the other ranks. It is off until `enabled` is set.
    """

    def __init__(self, housekeeper: Housekeeper, *, expects_others: bool, overdue: float) -> None:
        """Create the detector of dead ranks, disabled and without any TCP connection yet.

        Args:
            housekeeper: The background thread that does this object's store reads and writes.
            expects_others: Whether the job has other ranks. If so, the port is opened before the first iteration, so
                that they find its address in time.
            overdue: See `overdue_after`.
        """
        self.enabled = False
        self._housekeeper, self._expects_others = housekeeper, expects_others
        self._me: Member | None = None
        self._listener: links.Listener | None = None
        self._watches: dict[Member, _Watch] = {}
        self._wanted: list[Member] = []
        self._reported: dict[int, Member] = {}
        self._overdue = overdue
        self._warned: set[str] = set()

    @property
    def misses_a_peer(self) -> bool:
        """Whether the connection to a watched member is closed or silent."""
        return any(watch.is_closed or watch.is_silent for watch in self._watches.values())

    @property
    def silent(self) -> set[Member]:
        """The watched members whose machines answer nothing, neither on their connection nor to a new one."""
        return {member for member, watch in self._watches.items() if watch.is_silent}

    def listen(self) -> links.Address | None:
        """Open the TCP port through which other ranks watch this one, publish its address in the store, and return it.

        Returns None if Gloo's network interface has no usable IP address.

        Raises:
            PeerUnreachableError: GLOO_SOCKET_IFNAME names an interface that this host does not have.
            OSError: No port could be opened.
        """
        if self._listener is None and (host := links.own_host()) is not None:
            self._listener = links.Listener(host)
        listener, me = self._listener, self._me
        if listener is not None and me is not None and listener.name != str(me):
            listener.name = str(me)
            report = HealthReport(str(me), socket.gethostname(), *listener.address)
            self._housekeeper.publish(keys.published(health_of(me.rank)), encode_note(report))
        return None if listener is None else listener.address

    def update(self, me: Member, participants: Sequence[Member] = ()) -> None:
        """Open this process's port, and connect to a few of the `participants` to notice their death, if enabled.

        Call it whenever this process's identity, `me`, or the list of participants has changed.
        """
        self._me = me
        if not self.enabled:
            return
        if self._expects_others or len(participants) > 1:
            try:
                problem = "" if self.listen() else f"no IP address was found for the interface in {links.INTERFACE}"
            except (PeerUnreachableError, OSError) as error:
                problem = str(error)
            if problem:
                message = "rank %d opens no port for the others, so only timeouts tell of its death or a cut link: %s"
                self._warn_once(message, me.rank, problem)
        if participants:
            self._housekeeper.beat_now()  # voids a wrong report about this rank
            self._watch(watched_by(me, participants), participants)

    def close(self) -> None:
        """Close all connections, and the port."""
        while self._watches:
            self._watches.popitem()[1].stop()
        if self._listener is not None:
            self._listener.close()

    def _warn_once(self, message: str, *arguments: object) -> None:
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message, *arguments)

    def _watch(self, wanted: list[Member], participants: Sequence[Member]) -> None:
        # The watches of the last epoch stay for one more: a rank that dies just now answers no new connection.
        kept, self._wanted = {*wanted, *self._wanted}.intersection(participants), wanted
        for member in [each for each in self._watches if each not in kept]:
            self._watches.pop(member).stop()
        # A process that has outlived a report is not reported again, or a bad network could drop it for ever.
        new = [each for each in wanted if each not in self._watches and self._reported.get(each.rank) != each]
        for member in new:
            self._watches[member] = _Watch(member, self._housekeeper, self._reported, self._overdue, self._warn_once)
        deadline = time.monotonic() + _HEAD_START
        for member in new:
            self._watches[member].tried.wait(max(0.0, deadline - time.monotonic()))


class _Watch:
    """A thread that holds an idle connection to one member, and reports the member if that closes or stays silent."""

    def __init__(
        self,
        member: Member,
        housekeeper: Housekeeper,
        reported: dict[int, Member],
        overdue: float,
        warn: Callable[..., None],
    ) -> None:
        self._member, self._housekeeper, self._reported, self._warn = member, housekeeper, reported, warn
        self._address: links.Address | None = None
        self._obstacle = ""  # why the member's address may not work
        self._line = links.Line()
        self._stopped, self._answered = threading.Event(), threading.Event()
        self.tried = threading.Event()
        """Set when the first connection is answered, or has failed."""
        self.is_closed = False
        """The member has closed the connection, and has not answered a new one yet."""
        self._was_connected = False
        self._heard = self._silent_until = -math.inf
        self._heartbeat: str | None = None
        self._heartbeats = FailureDetector(timeout=overdue, longest_gap=2 * _PROBE_TIMEOUT)
        threading.Thread(target=self._run, name=f"coxless-watch-{member.rank}", daemon=True).start()

    @property
    def is_silent(self) -> bool:
        """Whether the member's machine has just failed to answer, both on the connection and to a new one."""
        return time.monotonic() < self._silent_until

    def stop(self) -> None:
        self._stopped.set()
        self._answered.set()
        self._line.close()

    def _run(self) -> None:
        contact, first = Contact(), time.monotonic()
        while not contact.suspect:
            if self._stopped.wait(contact.pause):
                return
            began = time.monotonic()
            contact = after(contact, self._connect(), time.monotonic() - began)
            self.is_closed = contact.suspect or contact.end is End.CLOSED
            while self._was_connected and not self.is_closed and not self._probe():
                pass
            if not self._was_connected and self._obstacle and time.monotonic() - first > _WARN_AFTER:
                message = "no connection to rank %d, so only its heartbeat tells of its death: %s"
                self._warn(message, self._member.rank, printable(self._obstacle))
        for pause in (0.0, _SECOND_REPORT_AFTER):
            if not self._stopped.wait(pause):
                self._reported[self._member.rank] = self._member
                self._housekeeper.soon(self._report_closed)

    def _connect(self) -> End:
        if self._address is None:
            self._ask(self._look_up)
        if self._address is None:
            return End.UNANSWERED
        end = self._line.hold(self._address, str(self._member), self._on_answer, self._on_idle)
        self.tried.set()
        return end

    def _on_answer(self) -> None:
        self._was_connected, self.is_closed = True, False
        self._hear(time.monotonic())
        self.tried.set()

    def _on_idle(self, seconds: float) -> float:
        if (heard := time.monotonic() - seconds) > self._heard + links.KEEP_ALIVE / 2:  # more than a rounding error
            self._hear(heard)
        if seconds < links.SILENT_AFTER:
            return links.SILENT_AFTER - seconds
        return links.KEEP_ALIVE if self._probe() else 0.0  # it passes after a lost packet, or if a NAT forgot the line

    def _hear(self, when: float) -> None:
        self._heard, self._silent_until = when, -math.inf
        self._heartbeats.forget_all_but(set())

    def _probe(self) -> bool:
        """Report the member if its heartbeat is overdue, and return whether its machine answers a new connection."""
        member, heartbeats = self._member, self._heartbeats
        assert self._address is not None
        self._ask(self._read_heartbeat)
        if self._stopped.is_set():
            return True
        began, timeout = time.monotonic(), _PROBE_TIMEOUT
        if heartbeats.observe(member, self._heartbeat, began):
            self._ask(self._report_silent)
        else:
            timeout = min(timeout, heartbeats.timeout - heartbeats.silence(member) + 0.001)
        if links.answers(self._address, timeout):
            self._hear(time.monotonic())
            return True
        self._silent_until = began + timeout + 1.5 * _PROBE_TIMEOUT  # the next probe renews it
        self._housekeeper.beat_now()  # if only the link is cut, the member has the same doubts about this rank
        return self._stopped.wait(max(0.0, began + timeout - time.monotonic()))

    def _ask(self, errand: Callable[[Connection], None]) -> None:
        """Run the errand on the housekeeper's connection, and wait until it is done or this watch is stopped."""

        def run(connection: Connection) -> None:
            with suppress(CorruptStoreError):  # whoever waits for the member raises it
                if not self._stopped.is_set():
                    errand(connection)
            self._answered.set()

        self._answered.clear()
        self._housekeeper.soon(run)
        if not self._stopped.is_set():
            self._answered.wait()

    def _look_up(self, connection: Connection) -> None:
        report = parse_as(HealthReport, connection.read(keys.published(health_of(self._member.rank))))
        if report is None or report.member != str(self._member) or (address := links.address_in(report)) is None:
            return
        if address.is_loopback and report.host != socket.gethostname():
            self._obstacle = f"it listens at a loopback address. Set {links.INTERFACE} on host {report.host}"
        else:
            self._address = address
            self._obstacle = f"check the firewall for port {address.port} of {address.host} (host {report.host})"

    def _read_heartbeat(self, connection: Connection) -> None:
        self._heartbeat = connection.read(keys.heartbeat(self._member))

    def _report_silent(self, connection: Connection) -> None:
        write_report(connection, self._member, self._heartbeat, Report.SILENT)

    def _report_closed(self, connection: Connection) -> None:
        if not self._stopped.is_set():  # else the rank may have a newer process, whose report this would replace
            with suppress(CorruptStoreError):  # whoever waits for the member raises it
                report_closed(connection, self._member)
