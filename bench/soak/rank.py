"""One rank of the soak: a small training whose sums are exact, and a log of what this rank saw.

Every number that is summed over the ranks is a small multiple of 2**-20 in float64. No sum is ever rounded, so its
order does not matter, and a single process that makes the same updates ends with exactly the same bits. With
gradients of real training it would end with the same numbers up to rounding.
"""

import hashlib
import json
import math
import os
import random
import signal
import time
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import coxless  # before torch
from coxless import events
from coxless._internal.trees import pieces
from coxless.training import CollectiveError, DataParallel, EpochGroup, batch_at, shard
from coxless.training.state.delta import base
from coxless.training.trainer import IterationLike

# isort: split
import torch
from torch import Tensor, nn

from bench.soak import orders
from bench.soak.schedule import COLLECTIVE_TIMEOUT, RANKS

FOLDER, STOP = "SOAK_FOLDER", "stop"
SAMPLES, BATCH, WIDTH = 96, 12, 64
STEP_TIME = 0.03  # seconds
UNIT = 2.0**20


class Log:
    """A log with one line for each event. Each line is written at once, so that a kill loses none."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        self.iteration = 0
        """The last one that this rank has entered."""

    def write(self, event: str, **details: object) -> None:
        line = {"t": time.monotonic(), "event": event, "iteration": self.iteration, **details}
        os.write(self._descriptor, json.dumps(line).encode() + b"\n")


class Model(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """The weights, and buffers of many kinds.

    These are a mean, a counter that is not saved, a complex number that rotates, and constants.
    """

    def __init__(self) -> None:
        super().__init__()
        self.weights = nn.Parameter(torch.zeros(WIDTH, dtype=torch.float64))
        self.mean: Tensor
        self.register_buffer("mean", torch.zeros(3, dtype=torch.float64))
        self.register_buffer("turning", torch.ones(2, dtype=torch.complex64))
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64), persistent=False)
        self.register_buffer("tenth", torch.full((50,), 0.1))
        self.register_buffer("mask", torch.tensor([-65504.0, 6e-8, math.inf, math.nan], dtype=torch.float16))

    def touch(self, rows: Tensor) -> None:
        """Update the buffers as a forward pass over these samples does. Those of the first participant count."""
        self.mean = self.mean / 2 + rows.to(torch.float64).mean()
        self.turning.mul_(1j)
        self.seen += 1


class Ledger:
    """A registered object. It is sent with the state, and sums up all updates."""

    def __init__(self) -> None:
        self.total, self.last = 0, [0]

    def note(self, position: int) -> None:
        """Called after the update before `position`."""
        self.total += position
        self.last = [*self.last, position][-3:]

    def state_dict(self) -> dict[str, Any]:
        return {"total": self.total, "last": self.last}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.total, self.last = state["total"], list(state["last"])


def build() -> tuple[Model, torch.optim.Optimizer]:
    model = Model()
    return model, torch.optim.SGD(model.parameters(), lr=2.0**-5, momentum=0.5)


def gradient(weights: Tensor, rows: Tensor, iteration: int, member: str, size: int) -> Tensor:
    """The gradient of a participant.

    It depends on the weights, the samples, the iteration and the participant, so that any other history ends with
    other weights. The trainer divides it by `size`. That is exact, because it was multiplied by `size` here.
    """
    own = int.from_bytes(hashlib.sha256(f"{iteration} {member}".encode()).digest()[:2], "big")
    columns = torch.arange(WIDTH, dtype=torch.float64)
    wanted = torch.remainder(rows.to(torch.float64).sum() * 7 + columns * own, 257) / 16
    pull = (weights.detach() * len(rows) / BATCH - wanted) / 4
    return torch.round(pull.clamp(-1000, 1000) * UNIT) / UNIT * size


def digest(model: nn.Module, ledger: Ledger) -> str:
    """A digest of all that must be equal on all ranks: weights, buffers, and registered objects."""
    held = [*model.parameters(), *model.buffers()]
    numbers = [bytes(t.detach().reshape(-1).view(torch.uint8).tolist()) for t in held]
    return hashlib.sha256(b"".join([*numbers, repr(ledger.state_dict()).encode()])).hexdigest()[:32]


def alone(updates: list[tuple[int, int, list[str]]]) -> str:
    """The digest of a single process that makes these updates: position, iteration, participants."""
    model, optimizer = build()
    ledger = Ledger()
    for position, iteration, members in updates:
        batch = batch_at(position, samples=SAMPLES, batch_size=BATCH)
        size = len(members)
        parts = [
            gradient(model.weights, shard(batch, index, size), iteration, member, size) / size
            for index, member in enumerate(members)
        ]
        model.touch(shard(batch, 0, size))
        model.weights.grad = torch.stack(parts).sum(dim=0)
        optimizer.step()
        ledger.note(position + 1)
    return digest(model, ledger)


class TransferFaults:
    """Faults in the middle of a state transfer: this process dies while it receives, or a connection is cut.

    They are a function of the seed, the rank and the number of its restarts. A process that sends does not die here.
    The schedule kills such processes too, and makes sure that another holder of the state stays alive.
    A process that draws "keep cutting" goes on cutting the transfers to it until it is evicted.
    """

    def __init__(self, name: str) -> None:
        self._random = random.Random(name)
        self._receives = self._random.choice(("die", "cut", "keep cutting", "", ""))
        self._after = 0
        self.receiving = False
        pieces.PIECE_BYTES, base.STAGED_BYTES = 32, 0  # as a large state: in many pieces, in place, from all holders

    def begins(self, *, receiving: bool) -> None:
        """Called when a transfer begins. Decides whether it gets a fault."""
        self.receiving, self._after = receiving, self._random.randrange(1, 6)

    def quarantined(self) -> None:
        """Called when this rank has been evicted."""
        self._receives = ""

    def install(self, log: Log) -> None:
        """Make the fault happen from now on."""
        start = EpochGroup.start_all_to_all

        def struck(group: EpochGroup, output: Tensor, input: Tensor, incoming: list[int], outgoing: list[int]) -> None:
            start(group, output, input, incoming, outgoing)
            if not any(incoming + outgoing):
                return
            self._after -= 1
            if self._after == 0 and self.receiving and self._receives:
                what = self._receives
                self._receives = what if what == "keep cutting" else ""
                log.write("struck", what=what)
                if what == "die":
                    os.kill(os.getpid(), signal.SIGKILL)
                group.close()
                raise CollectiveError("the soak has cut this connection")
            if self._after == 0 and any(outgoing) and self._random.random() < 0.03:
                log.write("struck", what="cut")
                group.close()
                raise CollectiveError("the soak has cut this connection")

        EpochGroup.start_all_to_all = struck  # type: ignore[method-assign, assignment]


def main() -> None:
    folder = Path(os.environ[FOLDER])
    rank, restarts = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    log = Log(folder / f"rank{rank}.{restarts}.jsonl")
    log.write("started", pid=os.getpid())
    torch.set_num_threads(1)
    model, optimizer = build()
    ledger = Ledger()
    faults = TransferFaults(f"{os.environ['SOAK_SEED']} {rank} {restarts}")
    faults.install(log)
    closing = False

    def observe(name: str, iteration: IterationLike, details: Mapping[str, object]) -> None:
        if name == "bucket":
            return
        if name == "applied":
            ledger.note(int(str(details["position"])))
        what: dict[str, object] = {
            "iteration": iteration.number,
            "me": str(iteration.participants[iteration.index]),
            **details,
        }
        if name == "decided":
            log.iteration = iteration.number
            faults.begins(receiving=not iteration.holders[iteration.index])
            what["epoch"] = iteration.epoch
            what["participants"] = [str(member) for member in iteration.participants]
            what["holders"] = list(iteration.holders)
            what["record"] = iteration.committed
            what["winner"] = str(getattr(iteration, "winner", None))
        log.write(name, **what)
        if name == "opened" and closing:
            log.write("closing", **what)

    def listen(event: str, details: Mapping[str, Any]) -> None:
        if event == "evicted":
            log.write(event, suspect=details["suspect"], cause=details["cause"])
        elif event == "quarantined":
            faults.quarantined()

    events.listeners.append(listen)
    crew = coxless.join_from_env(
        heartbeat_interval=timedelta(seconds=0.4),
        heartbeat_timeout=timedelta(seconds=float(os.environ["SOAK_HEARTBEAT_TIMEOUT"])),
        patience=timedelta(seconds=0.15),
        join_timeout=timedelta(seconds=30),
        timeout=timedelta(seconds=120),
    )
    with crew:
        timeout = timedelta(seconds=COLLECTIVE_TIMEOUT)
        # Compared at each position.
        trainer = DataParallel(crew, model, optimizer, timeout=timeout, compare_every=1, observer=observe)
        trainer.register("ledger", ledger)
        stop, order = folder / STOP, folder / f"order{rank}-{restarts}"
        last: int | None = None
        trainer.local("last", "log")
        for step in trainer.steps(1 << 40):
            iteration, member = step.iteration.number, str(step.iteration.participants[step.index])
            log.write("step", iteration=iteration, me=member, position=step.position, weights=digest(model, ledger))
            if last is None and stop.exists():
                last = int(stop.read_text())
            # Decided by the agreed record: all four ranks leave the loop in the same iteration, and none is left
            # behind alone.
            if last is not None and step.position >= last and len(step.iteration.participants) == RANKS:
                break
            time.sleep(STEP_TIME)
            rows = step.shard(batch_at(step.position, samples=SAMPLES, batch_size=BATCH))
            model.touch(rows)
            model.weights.grad = gradient(model.weights, rows, iteration, member, step.size)
            with step:
                orders.obey(order, lambda kind, seconds: log.write(kind, seconds=seconds))
        closing = True  # the vote on leaving the crew commits an iteration, too, and no update
    log.write("finished", position=trainer.position, weights=digest(model, ledger))


if __name__ == "__main__":
    main()
