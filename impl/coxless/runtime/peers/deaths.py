"""Detects at once that a rank has died, because its kernel then closes its TCP connections.

Each rank holds an idle connection to a few others. If one is closed and no new one is answered, the rank reports that
in the store. To the protocol a report is a suspicion. It is a guess, unlike a supervisor's mark `dead`: the suspect's
next heartbeat voids it, and as with an eviction, only a rank that holds the state closes a barrier because of it.

Without `coxless run`, only the heartbeat timeout tells of a machine that vanishes, of a rank that dies before its first
step or together with all its watchers, and of one that native code has forked. The same holds where no connection gets
through on Gloo's interface, and between the hosts of a crew of hosts.
"""

import logging
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from coxless.errors import CorruptStoreError, PeerUnreachableError
from coxless.protocol import keys
from coxless.protocol.notes import HealthReport, encode_note, health_of, parse_as
from coxless.protocol.values import Member
from coxless.runtime.housekeeping import Housekeeper
from coxless.runtime.peers import links
from coxless.runtime.peers.links import End
from coxless.runtime.peers.reports import report_closed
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

    def __init__(self, housekeeper: Housekeeper, *, expects_others: bool) -> None:
        """Create the detector of dead ranks, disabled and without any TCP connection yet.

        Args:
            housekeeper: The background thread that does this object's store reads and writes.
            expects_others: Whether the job has other ranks. If so, the port is opened before the first iteration, so
                that they find its address in time.
        """
        self.enabled = False
        self._housekeeper, self._expects_others = housekeeper, expects_others
        self._me: Member | None = None
        self._listener: links.Listener | None = None
        self._watches: dict[Member, _Watch] = {}
        self._wanted: list[Member] = []
        self._reported: dict[int, Member] = {}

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
                self.listen()
            except (PeerUnreachableError, OSError) as error:
                logger.info("the others notice the death of rank %d only by its heartbeat: %s", me.rank, error)
        if participants:
            self._housekeeper.beat_now()  # voids a wrong report about this rank
            self._watch(watched_by(me, participants), participants)

    def close(self) -> None:
        """Close all connections, and the port."""
        while self._watches:
            self._watches.popitem()[1].stop()
        if self._listener is not None:
            self._listener.close()

    def _watch(self, wanted: list[Member], participants: Sequence[Member]) -> None:
        # The watches of the last epoch stay for one more: a rank that dies just now answers no new connection.
        kept, self._wanted = {*wanted, *self._wanted}.intersection(participants), wanted
        for member in [each for each in self._watches if each not in kept]:
            self._watches.pop(member).stop()
        # A process that has outlived a report is not reported again, or a bad network could drop it for ever.
        new = [each for each in wanted if each not in self._watches and self._reported.get(each.rank) != each]
        for member in new:
            self._watches[member] = _Watch(member, self._housekeeper.soon, self._reported)
        deadline = time.monotonic() + _HEAD_START
        for member in new:
            self._watches[member].tried.wait(max(0.0, deadline - time.monotonic()))


class _Watch:
    """A thread that holds an idle connection to one member, and reports it in the store as dead if that closes."""

    def __init__(
        self, member: Member, soon: Callable[[Callable[[Connection], None]], None], reported: dict[int, Member]
    ) -> None:
        self._member, self._soon, self._reported = member, soon, reported
        self._address: links.Address | None = None
        self._line = links.Line()
        self._stopped, self._looked_up = threading.Event(), threading.Event()
        self.tried = threading.Event()
        """Set when the first connection is answered, or has failed."""
        threading.Thread(target=self._run, name=f"coxless-watch-{member.rank}", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self._looked_up.set()
        self._line.close()

    def _run(self) -> None:
        contact = Contact()
        while not contact.suspect:
            if self._stopped.wait(contact.pause):
                return
            began = time.monotonic()
            contact = after(contact, self._connect(), time.monotonic() - began)
        for pause in (0.0, _SECOND_REPORT_AFTER):
            if not self._stopped.wait(pause):
                self._reported[self._member.rank] = self._member
                self._soon(self._report)

    def _connect(self) -> End:
        if self._address is None:
            self._looked_up.clear()
            self._soon(self._look_up)
            if not self._stopped.is_set():
                self._looked_up.wait()
        if self._address is None:
            return End.UNANSWERED
        end = self._line.hold(self._address, str(self._member), self.tried.set)
        self.tried.set()
        return end

    def _look_up(self, connection: Connection) -> None:
        with suppress(CorruptStoreError):  # it is only a hint
            report = parse_as(HealthReport, connection.read(keys.published(health_of(self._member.rank))))
            if report is not None and report.member == str(self._member) and (address := links.address_in(report)):
                is_ours = not address.is_loopback or report.host == socket.gethostname()
                self._address = address if is_ours else None
        self._looked_up.set()

    def _report(self, connection: Connection) -> None:
        if not self._stopped.is_set():  # else the rank may have a newer process, whose report this would replace
            with suppress(CorruptStoreError):  # whoever waits for the member raises it
                report_closed(connection, self._member)
