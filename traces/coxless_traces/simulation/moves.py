"""A TCPStore that the launchers move, while the old one lives on: `coxless simulate --store moving`.

The ranks run the library's gate, and the host its fence. The election is one atomic step, as in the model `moving`, and
a machine that follows has its connections closed. `--loop launchers` simulates the election itself.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial

from coxless.launcher.failover.fence_rules import Fence
from coxless.protocol import keys
from coxless.protocol.values import Record, parse_record
from coxless.runtime.moving import Whereabouts, follow, is_followed, is_on_a_lost_machine, lasting_address, whereabouts
from coxless.runtime.permit_gate import APPLICATION, PERMIT
from coxless.stores.torch_stores import address
from coxless_traces.conformance.protocol.host import Host, permit_of
from coxless_traces.simulation.machine.scheduler import Process, Scheduler
from coxless_traces.simulation.network.tcp_store import Server
from coxless_traces.simulation.observer import Observer

DELAYS = (0.001, 0.001, 0.02, 0.7)
"""The longest time (s) that the host takes to have a term chosen, and again to publish its permit."""


class Moves:
    """The stores of a job, the one that each machine uses, and the launcher that runs the newest."""

    def __init__(
        self, scheduler: Scheduler, observer: Observer, written: Callable[[str, bytes], object], hosts: list[list[int]]
    ) -> None:
        """written: as for a `Server`. hosts: the ranks of each machine."""
        self._scheduler, self._observer, self._written, self._hosts = scheduler, observer, written, hosts
        self.servers: list[Server] = []
        self._following: Counter[int] = Counter()
        """By machine, the number of its store."""
        self._fence = Fence()
        self._is_busy = False
        """The host is between its look at the store and its permit."""
        self._decisions: set[Record] = set()
        self._deciding = 0
        """The newest store that has decided an iteration."""
        self._late: Counter[int] = Counter()
        """By store, the iterations that it has decided since a newer one had a permit."""
        self.move()

    def standins(self) -> list[tuple[object, object]]:
        return [
            (is_followed, lambda store: True),
            (follow, lambda store: None),
            (lasting_address, address),
            (whereabouts, self._whereabouts),
            (is_on_a_lost_machine, lambda member, of_hosts: False),  # the heartbeats tell, which is the slower way
        ]

    def _whereabouts(self) -> Whereabouts:
        """After a move, a machine is lost while it has no process on the new store. Each rank counts as a node."""
        newest, running = len(self.servers) - 1, [each for each in self._scheduler.processes if each.code is None]
        present = {_machine_of(each) for each in running if "HOST" in each.environment}
        lost = [each for each in range(len(self._hosts)) if each not in present or self._following[each] != newest]
        return Whereabouts(lost=tuple(rank for each in lost for rank in self._hosts[each]) if newest else ())

    def server_of(self, process: Process) -> Server:
        return self.servers[self._following[_machine_of(process)]]

    def move(self) -> Server:
        """Choose a term with a new store. No machine knows of it yet."""
        self.servers.append(Server(partial(self._note, len(self.servers))))
        self._is_busy = False
        return self.servers[-1]

    def follow(self, machine: int) -> None:
        self._following[machine] = len(self.servers) - 1
        for link in [link for each in self.servers[:-1] for link in each.links]:
            if _machine_of(link.owner) == machine:
                link.close()

    def _note(self, number: int, key: str, value: bytes) -> None:
        if key.endswith(keys.REGISTER):
            self._check(number, parse_record(value.decode())._replace(attention=False))
        self._written(key, value)
        if number == len(self.servers) - 1 and key.endswith((APPLICATION, keys.REGISTER)) and not self._is_busy:
            self._review(number)

    def _check(self, number: int, record: Record) -> None:
        if record.iteration == 0 or record in self._decisions:  # it was restored, or attention was raised
            return
        self._decisions.add(record)
        if number > self._deciding:
            self._deciding = number
            self._observer.overrule(record)
        if self._fence.server is not None and number < self._fence.server[1]:
            self._late[number] += 1
            if self._late[number] > 1:
                wrong = f"G1: store {number} decides a second iteration after a newer store was permitted"
                self._observer.say(self._scheduler.now, wrong)

    def _review(self, number: int) -> None:
        server = self.servers[number]
        host = Host(number, lambda key: server.data[key].decode() if key in server.data else None)
        fence = host.granting(self._fence) or host.settling(self._fence)
        if fence != self._fence:
            self._is_busy = True
            self._later(partial(self._choose, number, fence))

    def _choose(self, number: int, fence: Fence) -> None:
        if number == len(self.servers) - 1:  # else the move was chosen first
            self._fence = fence
            self._later(partial(self._publish, number, fence))

    def _publish(self, number: int, fence: Fence) -> None:
        self.servers[number].data[PERMIT] = permit_of(fence).encode()
        if number == len(self.servers) - 1:
            self._is_busy = False
            self._review(number)

    def _later(self, action: Callable[[], object]) -> None:
        chance = self._scheduler.random
        self._scheduler.call_at(self._scheduler.now + chance.uniform(0.0, chance.choice(DELAYS)), action)


def _machine_of(process: Process) -> int:
    return int(process.environment["HOST"])
