"""The script of a rank: steps in lockstep, on a state that follows from the rank and the step (its *position*)."""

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
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.trees import SHARED
from coxless_traces.savepoints.simulation.observer import Launcher, Observer, Start
from coxless_traces.savepoints.simulation.presets import Line
from coxless_traces.simulation.machine.scheduler import Process
from coxless_traces.simulation.network.links import Network

EPOCH = 8
"""Steps. With uneven inputs one machine leaves the loop after `_SHORT`, and shadows the collectives as in `join()`."""
_SHORT = 6
_COLLECTIVE_TIMEOUT = 25.0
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
    """What all processes of the script have in common.

    Without an outside store it is *plain*: it has even steps, no epochs and no tensors, which makes the runs fast.
    """

    def __init__(self, network: Network, observer: Observer, line: Line) -> None:
        self._network, self._scheduler, self._observer = network, network.scheduler, observer
        self._line, self._is_plain = line, not line.outside_store
        self._starts: dict[str, Start] = {}
        self._furthest, self._last = 0, math.inf
        self.hung: set[Process] = set()
        self._bug: tuple[int, int | None] | None = None
        """A position, and the rank that fails there. None: all do."""

    def finish(self) -> None:
        """Let this epoch be the last."""
        self._last = min(self._last, (self._furthest // EPOCH + 1) * EPOCH)

    def plant_bug(self, rank: int | None) -> None:
        self._bug = self._furthest + 1, rank

    def main(self, launcher: Launcher) -> None:
        me, size = self._scheduler.running(), self._line.size
        new = Start(int(me.environment["WORLD_SIZE"]), self._scheduler.now)
        start = self._starts.setdefault(me.environment["COXLESS_STORE"], new)
        self._scheduler.sleep(self._jitter(0.05, 0.5))
        if launcher not in start.launchers:
            start.launchers.append(launcher)
        me.at_end.append(partial(_wake, self._network, start.arrived))
        try:
            _collective(self._network, start.arrived, start.size, math.inf)
            client = _SizedClient()
            client.bytes = size.gigabytes * 10**9 // len(launcher.ranks) if size else 0
            try:
                self._train(client, start, launcher)
            except (CollectiveError, OSError, _PlantedError) as error:
                kind = str(error).partition(":")[0] if isinstance(error, _PlantedError) else type(error).__name__
                raised = Raised(kind, str(error), "train.py:1", "", isinstance(error, CollectiveError))
                client.call(calls.Failed(raised))
                raise SystemExit(1) from None
            client.row[RELEASED] = 1
            start.finished += 1
            client.call(calls.Finished())
        except CoxlessError as error:
            if "is gone" not in str(error):
                raise
            raise SystemExit(1) from None

    def _jitter(self, low: float, high: float) -> float:
        return 0.0 if self._is_plain else self._scheduler.random.uniform(low, high)

    def _train(self, client: Client, start: Start, launcher: Launcher) -> None:
        scheduler, line, here = self._scheduler, self._line, len(launcher.ranks)
        short = line.short is not None and client.rank // here == line.short % (client.size // here)
        position = self._resume(client)
        if client.resume and client.reads_remotely:
            client.call(calls.Loaded())
        self._observer.resumed(launcher, start, position)
        client.running()
        while position < self._last:
            scheduler.sleep((1.0 + self._jitter(-0.5, 0.5)) * line.step)
            launcher.job.hangs[position] += scheduler.running() in self.hung
            while scheduler.running() in self.hung:
                scheduler.block()
            if launcher.is_broken:
                raise _PlantedError("AcceleratorError: CUDA has an uncorrectable ECC error")
            if self._bug in ((position, None), (position, client.rank)):
                raise _PlantedError("ValueError: a bug")
            _collective(self._network, start.arrived, start.size, _COLLECTIVE_TIMEOUT)
            position += 1
            start.furthest, self._furthest = max(start.furthest, position), max(self._furthest, position)
            scheduler.sleep(self._jitter(0.0, 0.2) * line.step)
            if not self._is_plain and position % EPOCH == _SHORT * short:
                client.loop_ended(outermost=False)
            in_loop, is_last = not short or position % EPOCH < _SHORT, position == self._last
            if in_loop and client.reached(stepped=True, wanted=is_last, final=is_last):
                self._save(client, start, position)
        client.loop_ended(outermost=True)

    def _save(self, client: Client, start: Start, position: int) -> None:
        if client._grant is not None:
            self._observer.saved(client._grant.number, start, position)
        self._scheduler.sleep(self._jitter(0.0, 0.02) + (self._line.size.pause if self._line.size else 0.0))
        tensors = {} if self._is_plain else {SHARED: list(_state(position, client.rank))}
        client.save({**tensors, "position": position}, {}, [position])

    def _resume(self, client: Client) -> int:
        """With another number of ranks each slot is read by some rank, wherever it lies."""
        saved, position = client.resume, 0

        def tensor(rank: int, name: str) -> Any:
            return slots.tensor_of(saved, saved[rank].index.tensors[name])

        for rank in range(client.rank % len(saved), len(saved), client.size) if saved else ():
            tree = trees.rebuilt(saved[rank].index.tree, partial(tensor, rank))
            position = position or tree["position"]
            if self._is_plain:
                break
            if not all(map(torch.equal, tree[SHARED], _state(position, rank), strict=False)):
                self._observer.say(f"the slot of rank {rank} has other bytes than those of position {position}")
        return position


def _wake(network: Network, arrived: dict[Process, int]) -> None:
    """Let the ranks in a collective look at it again."""
    for each in arrived:
        network.scheduler.wake(each.tasks[0])


def _collective(network: Network, arrived: dict[Process, int], size: int, timeout: float) -> None:
    """arrived: the number of each rank's latest. Without a timeout it is the rendezvous, which notices no death."""
    scheduler, me = network.scheduler, network.scheduler.running()
    number = arrived[me] = arrived.get(me, 0) + 1
    deadline = scheduler.now + timeout
    if len(arrived) == size and min(arrived.values()) == number:
        _wake(network, arrived)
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
