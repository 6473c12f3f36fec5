"""Takes the place of `coxless.runtime.peers.links`: the addresses of the ranks, and the probes between them."""

from collections.abc import Mapping
from functools import partial

from coxless.runtime.peers import links
from coxless_traces.simulation.machine.scheduler import Process
from coxless_traces.simulation.network.links import Network

REFUSED = "Connection refused"


class Probes:
    """Who listens where. As in a real host, the kernel answers: also for a process that is frozen or hangs."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.listening: dict[links.Address, Process] = {}

    def standins(self) -> list[tuple[object, object]]:
        """What the library has to find in place of its own."""
        return [
            (links.own_host, self._own_host),
            (links.Listener, partial(Listener, self)),
            (links.unreachable, self._unreachable),
        ]

    def _own_host(self) -> str:
        return f"10.0.0.{self.network.ranks[self.network.scheduler.running()] + 1}"

    def _unreachable(self, addresses: Mapping[int, links.Address], timeout: float) -> dict[int, str]:
        network, scheduler = self.network, self.network.scheduler
        me, began = scheduler.running(), scheduler.now
        failed, last = {}, began
        for rank, address in addresses.items():
            peer = self.listening.get(address)
            through = network.passes_at(me, peer) if peer is not None else began
            if peer is None or peer.code is not None or network.refuses(me, peer):
                failed[rank] = REFUSED
            elif through > began + timeout:
                failed[rank], last = "no answer", began + timeout
            else:
                last = max(last, through)
        if addresses:
            scheduler.sleep(last - began + network.latency())
        return failed


class Listener:
    """As `links.Listener`."""

    def __init__(self, probes: Probes, host: str) -> None:
        self._probes = probes
        process = probes.network.scheduler.running()
        self.address = links.Address(host, 1024 + process.random.randrange(60_000))
        probes.listening[self.address] = process

    def close(self) -> None:
        self._probes.listening.pop(self.address, None)
