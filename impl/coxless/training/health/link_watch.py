"""Probes the network links to the other ranks, and tracks which are down and for how long."""

import logging
import math
import socket
import time
from collections.abc import Iterable

from coxless.errors import PeerUnreachableError
from coxless.events import happened
from coxless.protocol.notes import HealthReport
from coxless.protocol.text import printable
from coxless.protocol.values import Member
from coxless.runtime.peers import links
from coxless.runtime.peers.deaths import DeathWatch
from coxless.training.health.evidence import Evidence

logger = logging.getLogger(__name__)

_NAMED = 4
"""The most ranks that a message names."""
_FORGIVING = 4
"""This many seconds without an outage cancel one second of an earlier outage."""
_PARTIAL = 3
"""A link that flaps, or loses only large packets as under congestion, is tolerated this many times as long."""


class LinkWatch:
    """Answers the network probes of the other ranks, and probes them.

    A probe is meaningful only if it takes the backend's route. One that fails just after the process group has
    connected does not: a firewall may block it, or the backend uses another network. Such a peer is not probed.
    """

    def __init__(self, evidence: Evidence, deaths: DeathWatch, *, gloo: bool, timeout: float, patience: float) -> None:
        """Set up the network probes between this rank and its peers. `listen` starts to answer them.

        Args:
            evidence: Reads the addresses of the other ranks from the store.
            deaths: Owns the TCP port that answers probes, and knows which peers' machines have stopped answering.
            gloo: Whether the backend is Gloo, so that probes are known to use the backend's network interface.
            timeout: The seconds after which a probe fails.
            patience: The seconds for which a link may be down before a rank is evicted.
        """
        self._evidence, self._gloo, self._timeout, self._patience = evidence, gloo, timeout, patience
        self._deaths = deaths
        self.address: links.Address | None = None
        self.misconfigured: PeerUnreachableError | None = None
        """Why Gloo cannot listen on this host."""
        self.failed: dict[int, str] = {}
        """The ranks that failed the last probe, each with a sentence about it."""
        self.probed_at = -math.inf
        """When (time.monotonic()) the last probe ended."""
        self._failing_since = self._dead_since = 0.0
        self._last_outage = (0.0, 0.0)  # its counted length in seconds, and when it ended
        self._peers: dict[Member, HealthReport] = {}
        self._reachable: dict[Member, bool] = {}  # whether each passed a probe just after a rendezvous

    def listen(self) -> None:
        """Open the TCP port that answers the other ranks' network probes, unless it is open.

        A failure is not raised. With Gloo, `misconfigured` keeps the error for an unknown GLOO_SOCKET_IFNAME.
        """
        if self.address is not None:
            return
        try:
            self.misconfigured, self.address = None, self._deaths.listen()
        except PeerUnreachableError as error:
            self.misconfigured = error if self._gloo else None
        except OSError as error:
            logger.info("this rank answers no probes: %s", error)  # the death watch has warned

    @property
    def cut_for(self) -> float:
        """The seconds for which the link to some peer counts as down, as of the last probe; 0 if that probe passed.

        It is the larger of two times: how long a link has been dead without a break, and a third of a total that also
        includes recent outages and the time in which only large packets were lost.
        """
        dead, failing = self.probed_at - self._dead_since, self.probed_at - self._failing_since
        return max(dead, failing / _PARTIAL) if self.failed else 0.0

    @property
    def reason(self) -> str:
        """A sentence that names the peers which failed this rank's last network probe, and why."""
        more = f"; and {len(self.failed) - _NAMED} more ranks" if len(self.failed) > _NAMED else ""
        return "it cannot reach " + "; ".join(list(self.failed.values())[:_NAMED]) + more

    def keep_only(self, members: Iterable[Member]) -> None:
        """Forget the addresses and the probe results of all peers but `members`."""
        kept = set(members)
        self._peers = {member: peer for member, peer in self._peers.items() if member in kept}
        self._reachable = {member: passed for member, passed in self._reachable.items() if member in kept}
        self.failed = {member.rank: self.failed[member.rank] for member in self._peers if member.rank in self.failed}

    def calibrate(self, members: Iterable[Member]) -> None:
        """Find out which members answer network probes, just after a process group has connected to them.

        Those that do not, as behind a firewall, are left out of later probes. Raises StoreUnreachableError.
        """
        self.end_outage()
        addresses = self._addresses(member for member in members if not self._reachable.get(member))
        # A firewall must not cost the whole timeout at every rendezvous.
        timeout = self._timeout if addresses.keys() - self._reachable.keys() else self._timeout / 10
        failed = links.unreachable({member.rank: address for member, address in addresses.items()}, timeout)
        self._reachable |= {member: member.rank not in failed for member in addresses}

    def probe(self, members: Iterable[Member], *, everybody: bool = False) -> None:
        """Probe the network links to `members`, and record in `failed` which ranks are unreachable.

        Unless `everybody` is true, it skips members that did not answer in `calibrate`, as behind a firewall. With a
        backend other than Gloo, it skips all until one has answered there. Raises StoreUnreachableError.
        """
        trusted = self._gloo or any(self._reachable.values())
        addresses = self._addresses(each for each in members if everybody or self._reachable.get(each, trusted))
        began, left = time.monotonic(), self._patience - self.cut_for
        # Shorten the probe that would outlast the patience.
        timeout = min(self._timeout, max(left, self._timeout / 4)) if left > 0 else self._timeout
        silent = self._deaths.silent & addresses.keys()  # their probes would only block this thread
        failed = links.unreachable({each.rank: at for each, at in addresses.items() if each not in silent}, timeout)
        failed |= {member.rank: links.NO_ANSWER for member in sorted(silent)}
        if not failed:
            self.end_outage()
        self.probed_at = time.monotonic()
        if not failed:
            return
        before, rank = self.failed, self._evidence.me.rank
        self.failed = {each.rank: self._told(each, failed[each.rank]) for each in addresses if each.rank in failed}
        if not before:
            seconds, ended = self._last_outage
            self._failing_since, self._dead_since = began - max(0.0, seconds - (began - ended) / _FORGIVING), began
            happened("link_down", logger, logging.WARNING, "rank %d: %s", rank, self.reason, rank=rank, peers=[*failed])
        if all(reason == links.LARGE_PACKETS_LOST for reason in failed.values()):
            self._dead_since = self.probed_at

    def end_outage(self) -> None:
        """Record that the network links to all peers work again, and log that if one was down."""
        if self.failed:
            counted = min(self.probed_at - self._failing_since, _PARTIAL * self._patience)
            self._last_outage, self.failed = (counted, time.monotonic()), {}
            logger.warning("rank %d reaches the others again", self._evidence.me.rank)

    def _addresses(self, members: Iterable[Member]) -> dict[Member, links.Address]:
        others = [member for member in members if member != self._evidence.me]
        for member in others:
            if member not in self._peers and (report := self._evidence.report_of(member)) is not None:
                self._peers[member] = report
        found = {member: links.address_in(self._peers.get(member)) for member in others}
        return {member: address for member, address in found.items() if address is not None}

    def _told(self, member: Member, error: str) -> str:
        peer = self._peers[member]
        if links.Address(peer.address, peer.port).is_loopback and peer.host != socket.gethostname():
            error = f"a loopback address: set {links.INTERFACE} on that host"
        return printable(f"rank {member.rank} on host {peer.host} at {peer.address} ({error})")
