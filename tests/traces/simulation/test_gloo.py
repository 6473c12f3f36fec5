"""The simulated Gloo gives the results of the real one, and fails where a neighbour is gone."""

from datetime import timedelta
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist

from coxless_traces.simulation.machine.scheduler import Scheduler
from coxless_traces.simulation.network.gloo import Gloo, ProcessGroup
from coxless_traces.simulation.network.links import Network
from coxless_traces.simulation.network.tcp_store import Server, SimulatedStore
from tests.impl.training.ranks import together

SIZE = 3


def participate(kind: Any, store: Any, index: int) -> list[object]:
    """Three collectives at once. Then the last participant goes, and the others try another one."""
    group = kind(store, index, SIZE, timedelta(seconds=5))
    summed, copied, sent, came = (torch.arange(6.0).view(SIZE - 1, 3) + 10 * index for _ in range(4))
    options = dist.BroadcastOptions()
    options.rootRank = 1
    rows = [int(other != index) for other in range(SIZE)]
    works = [group.allreduce([summed]), group.broadcast([copied], options), group.alltoall_base(came, sent, rows, rows)]
    while works:
        works.pop(0).wait()
    told = [each.tolist() for each in (summed, copied, sent, came)]
    store.set(f"completed {index}", "1")
    store.wait([f"completed {each}" for each in range(SIZE)])
    if index < SIZE - 1:
        try:
            group.allreduce([summed]).wait()
        except RuntimeError:
            told.append("failed")
    return told


def test_the_participants_are_told_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    scheduler = Scheduler(1)
    server, network, told = Server(), Network(scheduler), {}

    class Simulated(ProcessGroup):
        gloo = Gloo(network)

    def main(index: int) -> None:
        told[index] = participate(Simulated, SimulatedStore(server, network), index)

    for index in range(SIZE):
        scheduler.process(f"rank{index}", partial(main, index), {})
    scheduler.run(60.0)
    store = dist.HashStore()
    real = together([partial(participate, dist.ProcessGroupGloo, store, index) for index in range(SIZE)])
    assert told == dict(enumerate(real))
    assert [each[-1] == "failed" for each in real] == [True, True, False]
