"""The script of a rank: steps in lockstep, on a state that follows from the position and the rank."""

import math
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coxless.errors import CoxlessError
from coxless.savepoints import calls, slots, trees
from coxless.savepoints.faults import Raised
from coxless.savepoints.messages import RELEASED
from coxless.tracking.client.client import SHARED, Client
from coxless_traces.simulation.loops.savepoints.promises import Group, Host, Promises
from coxless_traces.simulation.loops.savepoints.sizes import STRETCH, Size
from coxless_traces.simulation.machine.scheduler import Process
from coxless_traces.simulation.network.links import Network

EPOCH = 8
"""Steps. With uneven inputs one machine leaves the loop after `_SHORT`, and shadows the collectives as in `join()`."""
_SHORT = 6
COLLECTIVE_TIMEOUT = 25.0
_NUMBERS = np.arange(4100, dtype=np.int32)
"""Enough bytes for ranks and mirrors to keep them once, and no multiple of the alignment."""


class CollectiveError(RuntimeError):
    """As Gloo's."""


class _SizedClient(Client):
    """It tells the launcher the size that its slot stands for."""

    bytes = 0

    def exchange(self, call: calls.Call[Any]) -> tuple[Any, list[int]]:
        return super().exchange(
            replace(call, size=self.bytes) if self.bytes and isinstance(call, calls.Written) else call
        )


def _state(position: int, rank: int) -> tuple[Tensor, Tensor]:
    """The replicated and the private one."""
    return torch.from_numpy(_NUMBERS + position), torch.from_numpy(_NUMBERS * (rank + 2) - position)


class Script:
    """What all processes of the script have in common."""

    def __init__(self, network: Network, promises: Promises, step: float, short: int | None, size: Size | None) -> None:
        """step: its time (s). short: the machine with fewer inputs."""
        self._network, self._scheduler, self._promises = network, network.scheduler, promises
        self._step, self._short, self._size = min(step * STRETCH, 5.0) if size else step, short, size
        self._groups: dict[str, Group] = {}
        self._furthest = 0
        self.last = math.inf
        self.hung: set[Process] = set()
        self.bug: tuple[int, int | None] | None = None
        """A position, and the rank that fails there. None: all do."""

    def finish(self) -> None:
        """Let this epoch be the last."""
        self.last = min(self.last, (self._furthest // EPOCH + 1) * EPOCH)

    def plant_bug(self, rank: int | None) -> None:
        self.bug, self._promises.has_bug = self.bug or (self._furthest + 1, rank), True

    def main(self, host: Host) -> None:
        scheduler, me = self._scheduler, self._scheduler.running()
        new = Group(int(me.environment["WORLD_SIZE"]), scheduler.now)
        group = self._groups.setdefault(me.environment["COXLESS_STORE"], new)
        scheduler.sleep(scheduler.random.uniform(0.05, 0.5))
        group.members[me] = host
        me.at_end.append(partial(wake, self._network, group.arrived))
        try:
            collective(self._network, group.arrived, group.size, math.inf)
            client = _SizedClient()
            client.bytes = self._size.gigabytes * 10**9 // len(host.ranks) if self._size else 0
            try:
                self._train(client, group, host)
            except (CollectiveError, OSError, _PlantedError) as error:
                kind = str(error).partition(":")[0] if isinstance(error, _PlantedError) else type(error).__name__
                client.call(
                    calls.Failed(Raised(kind, str(error), "train.py:1", "", isinstance(error, CollectiveError)))
                )
                raise SystemExit(1) from None
            client.row[RELEASED] = 1
            group.finished += 1
            client.call(calls.Finished())
        except CoxlessError as error:
            if "is gone" not in str(error):
                raise
            raise SystemExit(1) from None

    def _train(self, client: Client, group: Group, host: Host) -> None:
        scheduler, chance, here = self._scheduler, self._scheduler.random, len(host.ranks)
        short = self._short is not None and client.rank // here == self._short % (client.size // here)
        position = self._resume(client)
        if client.resume and client.reads_remotely:
            client.call(calls.Loaded())
        self._promises.resumed(group, position)
        client.running()
        while position < self.last:
            scheduler.sleep(chance.uniform(0.5, 1.5) * self._step)
            self._promises.hangs[position] += scheduler.running() in self.hung
            while scheduler.running() in self.hung:
                scheduler.block()
            if host.broken:
                raise _PlantedError("AcceleratorError: CUDA has an uncorrectable ECC error")
            if self.bug in ((position, None), (position, client.rank)):
                raise _PlantedError("ValueError: a bug")
            collective(self._network, group.arrived, group.size, COLLECTIVE_TIMEOUT)
            position += 1
            group.position, self._furthest = max(group.position, position), max(self._furthest, position)
            scheduler.sleep(chance.uniform(0.0, 0.2) * self._step)
            if position % EPOCH == _SHORT * short:
                client.loop_ended(outermost=False)
            in_loop = not short or position % EPOCH < _SHORT
            if in_loop and client.reached(stepped=True, wanted=position == self.last, final=position == self.last):
                self._save(client, group, position)
        client.loop_ended(outermost=True)

    def _save(self, client: Client, group: Group, position: int) -> None:
        if client._grant is not None:
            self._promises.written[client._grant.number] = group, position
        self._scheduler.sleep(self._scheduler.random.uniform(0.0, 0.02) + (self._size.pause if self._size else 0.0))
        replicated, private = _state(position, client.rank)
        client.save({SHARED: [replicated, private], "position": position}, {}, [position])

    def _resume(self, client: Client) -> int:
        """With another number of ranks each slot is read by some rank, wherever it lies."""
        saved, position = client.resume, 0

        def tensor(rank: int, name: str) -> Any:
            return slots.tensor_of(saved, saved[rank].index.tensors[name])

        for rank in range(client.rank % len(saved), len(saved), client.size) if saved else ():
            tree = trees.rebuilt(saved[rank].index.tree, partial(tensor, rank))
            position = position or tree["position"]
            if not all(map(torch.equal, tree[SHARED], _state(position, rank))):
                self._promises.say(f"the slot of rank {rank} has other bytes than those of position {position}")
        return position


def wake(network: Network, arrived: dict[Process, int]) -> None:
    """Let the ranks in a collective look at it again."""
    for each in arrived:
        network.scheduler.wake(each.tasks[0])


def collective(network: Network, arrived: dict[Process, int], size: int, timeout: float) -> None:
    """arrived: the number of each rank's latest. Without a timeout it is the rendezvous, which notices no death."""
    scheduler, me = network.scheduler, network.scheduler.running()
    number = arrived[me] = arrived.get(me, 0) + 1
    deadline = scheduler.now + timeout
    if len(arrived) == size and min(arrived.values()) == number:
        wake(network, arrived)
    while scheduler.now < deadline:
        cut = [each for each in arrived if network.passes_at(me, each) > scheduler.now]
        late = [each for each, at in arrived.items() if at < number and each not in cut]
        if len(arrived) == size and not cut and not late:
            return
        closed = any(each.code is not None for each in late) or any(network.refuses(me, each) for each in cut)
        if closed and timeout < math.inf:
            raise CollectiveError("Connection closed by peer")
        scheduler.block(min(deadline - scheduler.now, 1.0))
    raise CollectiveError("Timed out waiting for recv operation to complete")


class _PlantedError(Exception):
    """Its text begins with the class that it stands for."""
