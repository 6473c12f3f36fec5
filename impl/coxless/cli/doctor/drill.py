"""The program of a rank of `coxless doctor`: collectives, and then a training in which the last rank is killed.

It appends an `Outcome` for each of the two parts to a file, as a line of JSON.
"""

import hashlib
import json
import os
import pkgutil
import signal
import sys
import time
import traceback
from collections.abc import Mapping
from datetime import timedelta
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed import PrefixStore, Store

from coxless.cli.doctor.findings import Outcome
from coxless.protocol.variables import variable
from coxless.runtime.config import world_from
from coxless.runtime.crew import join
from coxless.runtime.run_identity import wanted_run
from coxless.stores.connect import store_from_env
from coxless.training.group.crew_interface import IterationLike
from coxless.training.group.epoch_group import BACKENDS, MakeBackend, open_group
from coxless.training.group.pending_work import Background
from coxless.training.trainer import DataParallel

COLLECTIVES, RECOVERY = "collectives", "recovery"
KILLED = "killed"
"""The part that the victim reports just before it kills itself."""
_KILL_AT = 3
"""The position at which it does."""
_TOGETHER = 3
"""So many updates are made after its return."""
_PAUSE = 0.1
"""The time (s) of a step without the victim, so that the cores are free for its start."""
_WENT_ON = "went_on"


class Orders(NamedTuple):
    """What all ranks are to do."""

    prefix: str
    """Of their keys in the store."""
    backend: str
    device: str
    """Its type, such as "cuda"."""
    timeout: float
    """Seconds, for a collective."""


class WrongNumbersError(Exception):
    """The backend has completed, with another result than it should."""


def main() -> None:
    """Arguments: the orders as JSON, and the file for the outcomes. The rest is in the variables of `coxless run`."""
    orders, path = Orders(*json.loads(sys.argv[1])), sys.argv[2]
    again = wanted_run(None).restarted
    part = RECOVERY if again else COLLECTIVES
    try:
        rank = _Rank(orders, path)
        if not again:
            rank.collectives()
        part = RECOVERY
        rank.train(again=again)
    except Exception as error:  # noqa: BLE001  (whatever a backend raises is the finding)
        traceback.print_exc()
        told = str(error).strip().partition("\n")[0][:400]
        own = isinstance(error, WrongNumbersError)
        _report(path, part, Outcome(told if own else f"{type(error).__name__}: {told}"))
        sys.exit(1)


def _report(path: str, part: str, outcome: Outcome) -> None:
    with open(path, "a", encoding="ascii") as file:
        file.write(json.dumps([part, outcome]) + "\n")


class _Rank:
    def __init__(self, orders: Orders, path: str) -> None:
        self._path = path
        world = world_from(None, None, 1)
        self._rank, self._size = world.rank, world.world_size
        self._timeout = timedelta(seconds=orders.timeout)
        # First: the module of a backend may register its device.
        self._backend: str | MakeBackend = (
            orders.backend if orders.backend in BACKENDS else pkgutil.resolve_name(orders.backend)
        )
        self._device = _own_device(orders.device)
        self._store: Store = PrefixStore(orders.prefix, store_from_env())

    def collectives(self) -> None:
        """Sum a small and a large tensor, and broadcast from each rank. Gloo connects every pair of ranks for that."""
        rank, size = self._rank, self._size
        device = torch.device("cpu") if self._backend == "gloo" else self._device
        group = open_group(
            *(self._store, COLLECTIVES, rank, size),
            watch=lambda: None,
            background=Background(),
            backend=self._backend,
            timeout=self._timeout,
            device=device,
        )
        began = time.monotonic()
        for length in (size, 1 << 20):
            tensor = torch.full((length,), rank + 1.0).to(device)
            group.all_reduce(tensor)
            _expect(tensor, size * (size + 1) / 2, f"the sum of {length} numbers")
        for source in range(size):
            tensor = torch.full((1 << 12,), float(rank)).to(device)
            group.broadcast(tensor, source)
            _expect(tensor, source, f"the broadcast from rank {source}")
        _report(self._path, COLLECTIVES, Outcome(done=True, seconds=time.monotonic() - began))
        self._first_group = group  # it stays open: closing may abort what a slower rank has not completed

    def train(self, *, again: bool) -> None:
        """Train until the victim is back, and compare the weights with those of a single process."""
        victim = self._rank == self._size - 1
        if again:  # the others have to show that they go on without it
            self._store.wait([_WENT_ON], 2 * self._timeout)
        model, optimizer = _model(self._device)

        def observer(name: str, iteration: IterationLike, details: Mapping[str, object]) -> None:
            if name == "bucket" and victim and not again and trainer.position >= _KILL_AT:
                _report(self._path, KILLED, Outcome())
                os.kill(os.getpid(), signal.SIGKILL)  # the others are in the collective, or about to be

        with join(self._store, join_timeout=2 * self._timeout) as crew:
            trainer = DataParallel(
                crew, model, optimizer, backend=self._backend, timeout=self._timeout, observer=observer
            )
            kept = trainer.keep(together=0)
            position, since, pause = -1, time.monotonic(), 0.0
            trainer.local("position", "since", "pause")
            for step in trainer.steps(1_000_000):
                if step.position > position:
                    now = time.monotonic()
                    pause = max(pause, now - since) if position >= _KILL_AT else 0.0
                    position, since = step.position, now
                if position > _KILL_AT and step.size < self._size:
                    self._store.set(_WENT_ON, "1")
                    time.sleep(_PAUSE)
                    since += _PAUSE
                elif position > _KILL_AT:
                    if kept.together == _TOGETHER:
                        break
                    kept.together += 1
                _backward(model, step.shard(_batch(position, self._size)).to(self._device))
        weights = _weights(model)
        _compare_with_one_process(weights, trainer.position, self._size)
        digest = hashlib.sha256(repr(weights.tolist()).encode()).hexdigest()
        _report(self._path, RECOVERY, Outcome(done=True, digest=digest, seconds=pause))


def _own_device(kind: str) -> torch.device:
    if kind not in ("cuda", "xpu"):
        return torch.empty(0, device=kind).device
    gpus = getattr(torch, kind)
    index, count = int(variable("LOCAL_RANK", os.environ) or 0), gpus.device_count()
    if index >= count:
        raise RuntimeError(f"it needs a GPU of its own, and torch {torch.__version__} finds {count} on this host")
    gpus.set_device(index)
    return torch.device(kind, index)


def _expect(tensor: Tensor, value: float, what: str) -> None:
    if not bool((tensor.cpu() == value).all()):
        raise WrongNumbersError(f"{what} is wrong")


def _model(device: torch.device) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Linear(32, 8).to(device)
    # So slow a descent forgets no wrong gradient, and the momentum has to reach the victim as well.
    return model, torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.9)


def _batch(position: int, size: int) -> Tensor:
    return torch.randn(2 * size, 40, generator=torch.Generator().manual_seed(position))


def _backward(model: nn.Module, rows: Tensor) -> None:
    nn.functional.mse_loss(model(rows[:, :32]), rows[:, 32:]).backward()  # type: ignore[no-untyped-call,unused-ignore]


def _weights(model: nn.Module) -> Tensor:
    return torch.cat([parameter.detach().cpu().flatten() for parameter in model.parameters()])


def _compare_with_one_process(weights: Tensor, updates: int, size: int) -> None:
    model, optimizer = _model(torch.device("cpu"))
    for position in range(updates):
        optimizer.zero_grad()
        _backward(model, _batch(position, size))
        optimizer.step()
    if not torch.allclose(weights, _weights(model), rtol=0, atol=2e-5):
        raise WrongNumbersError("the weights are not those of a run without a fault")


if __name__ == "__main__":
    main()
