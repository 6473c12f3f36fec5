"""Takes the place of `coxless.runtime.peers.links`: the addresses of the ranks, and their probes and lines."""

from collections.abc import Callable, Mapping
from functools import partial

from coxless.runtime.peers import links
from coxless_traces.simulation.machine.scheduler import Process
from coxless_traces.simulation.machine.threads import Event
from coxless_traces.simulation.network.links import Network

REFUSED = "Connection refused"
PROBES = 9
"""Linux ends a connection after so many lost keep-alive probes."""


class Probes:
    """Who listens where. As in a real host, the kernel answers: also for a process that is frozen or hangs."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.listening: dict[links.Address, Listener] = {}
        self.owners: dict[links.Address, Process] = {}
        """Who has listened where. Nothing comes from the machine of a process that is cut off, not even a refusal."""
        self.lines: dict[Line, Process] = {}
        """Those that are established, each with the process that has answered."""
        self.barred: dict[int, float] = {}
        """Until when no new line from or to a rank is answered."""
        network.on_fault.append(self._wake_lines)

    def standins(self) -> list[tuple[object, object]]:
        """What the library has to find in place of its own."""
        return [
            (links.own_host, self._own_host),
            (links.Listener, partial(Listener, self)),
            (links.Line, partial(Line, self)),
            (links.unreachable, self._unreachable),
        ]

    def close_lines(self, rank: int, until: float) -> None:
        """A proxy closes the lines from and to a rank in order, and lets no new one through until then."""
        self.barred[rank] = max(until, self.barred.get(rank, 0.0))
        for line, peer in list(self.lines.items()):
            if rank in (self.network.ranks[line.owner], self.network.ranks[peer]):
                line.ends(links.End.CLOSED)

    def forget_lines(self, rank: int) -> None:
        """A NAT forgets the lines from and to a rank, and drops their packets. New ones work."""
        for line, peer in self.lines.items():
            line.is_forgotten |= rank in (self.network.ranks[line.owner], self.network.ranks[peer])
        self._wake_lines()

    def _wake_lines(self) -> None:
        for line in self.lines:
            line.woken.set()

    def _own_host(self) -> str:
        return f"10.0.0.{self.network.ranks[self.network.scheduler.running()] + 1}"

    def _unreachable(self, addresses: Mapping[int, links.Address], timeout: float) -> dict[int, str]:
        network, scheduler = self.network, self.network.scheduler
        me, began = scheduler.running(), scheduler.now
        failed, last = {}, began
        for rank, address in addresses.items():
            peer = self.owners.get(address)
            through = network.passes_at(me, peer) if peer is not None else began
            if peer is None or network.refuses(me, peer) or (address not in self.listening and through <= began):
                failed[rank] = REFUSED
            elif through > began + timeout:
                failed[rank], last = links.NO_ANSWER, began + timeout
            else:
                failed |= {} if address in self.listening else {rank: REFUSED}
                last = max(last, through)
        if addresses:
            scheduler.sleep(last - began + network.latency())
        return failed


class Listener:
    """As `links.Listener`."""

    def __init__(self, probes: Probes, host: str) -> None:
        self._probes = probes
        process = self.process = probes.network.scheduler.running()
        self.address = links.Address(host, 1024 + process.random.randrange(60_000))
        self.name = ""
        probes.listening[self.address], probes.owners[self.address] = self, process
        process.at_end.append(self.close)

    def close(self) -> None:
        probes, network = self._probes, self._probes.network
        if probes.listening.get(self.address) is not self:
            return
        del probes.listening[self.address]
        for line, peer in probes.lines.items():
            if peer is self.process and not line.is_forgotten:
                end = links.End.BROKEN if network.refuses(line.owner, peer) else links.End.CLOSED
                arrives = network.passes_at(line.owner, peer) + network.latency()
                network.scheduler.call_at(arrives, partial(line.ends, end))


class Line:
    """As `links.Line`."""

    def __init__(self, probes: Probes) -> None:
        self._probes, self._scheduler = probes, probes.network.scheduler
        self.owner = self._scheduler.running()
        self.woken, self._end = Event(self._scheduler), links.End.BROKEN
        self.is_forgotten = self._is_closed = False

    def hold(
        self, address: links.Address, name: str, on_answer: Callable[[], object], on_idle: Callable[[float], float]
    ) -> links.End:
        probes, network, scheduler = self._probes, self._probes.network, self._scheduler
        listener = probes.listening.get(address)
        delay = 0.0 if listener is None else network.passes_at(self.owner, listener.process) - scheduler.now
        if listener is None or network.refuses(self.owner, listener.process):
            delay = 0.0
        scheduler.sleep(min(delay, links.CONNECT_TIMEOUT) + network.latency())
        while listener is not None and listener.process.frozen and listener.process.code is None:
            if self._is_closed or delay > links.CONNECT_TIMEOUT:
                break
            scheduler.sleep(1.0)
        if listener is None or listener is not probes.listening.get(address) or listener.name != name:
            return links.End.UNANSWERED
        peer = listener.process
        barred = max(probes.barred.get(network.ranks[each], 0.0) for each in (self.owner, peer)) > scheduler.now
        if barred or self._is_closed or delay > links.CONNECT_TIMEOUT or network.refuses(self.owner, peer):
            return links.End.UNANSWERED
        probes.lines[self], self.is_forgotten = peer, False
        on_answer()
        while self in probes.lines:
            self.woken.clear()
            if self._passes(peer):
                self.woken.wait()
            else:
                self._probe(peer, on_idle)
        return self._end

    def _passes(self, peer: Process) -> bool:
        return not self.is_forgotten and self._probes.network.passes_at(self.owner, peer) <= self._scheduler.now

    def _probe(self, peer: Process, on_idle: Callable[[float], float]) -> None:
        """Send keep-alive probes until one is answered, or the line ends."""
        scheduler, probes = self._scheduler, self._probes
        heard = scheduler.now - scheduler.random.uniform(0.0, links.KEEP_ALIVE)
        due = heard + links.SILENT_AFTER
        while self in probes.lines:
            self.woken.clear()
            self.woken.wait(max(0.005, due - scheduler.now))
            if self not in probes.lines:
                return
            if self._passes(peer):
                on_idle(0.0)
                return
            if probes.network.refuses(self.owner, peer) or scheduler.now - heard > (1 + PROBES) * links.KEEP_ALIVE:
                self.ends(links.End.BROKEN)
            elif scheduler.now >= due:
                due = on_idle(scheduler.now - heard) + scheduler.now

    def ends(self, end: links.End) -> None:
        """The connection ends in this way, if there is one."""
        if self._probes.lines.pop(self, None) is not None:
            self._end = end
            self.woken.set()

    def close(self) -> None:
        self._is_closed = True
        self.ends(links.End.BROKEN)
