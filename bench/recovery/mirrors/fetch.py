"""Rank 1 fetches a slot from rank 0 as a new launcher does, and gets the same tensors by Gloo in turn."""

import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

import click
import torch
import torch.distributed as dist
from torch import Tensor

from coxless.launcher.rank_process import with_parent_death_signal
from coxless.launcher.records import Machine
from coxless.launcher.wire import Wire
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.images import Held, Image
from coxless.savepoints.launcher.drivers.cluster.transfer import Transfers
from coxless.savepoints.launcher.drivers.memory import Memory
from coxless.savepoints.rank.client.writer import Layout, Mapped
from coxless.savepoints.trees import Flattened

TENSORS = 32
SAVED = Saved(number=1, tick=1, step=1, ranks=2)
LOOPBACK = "127.0.0.1"
FRESH_PAGES = {"MALLOC_MMAP_THRESHOLD_": str(1 << 20)}
"""Else glibc would give a new tensor the pages of the last round's, which a new process does not have."""


class Round(NamedTuple):
    """Seconds. *Fresh* memory is allocated within that time, and *touched* memory has been written before."""

    pull_fresh: float
    gloo_fresh: float
    pull_touched: float
    gloo_touched: float


def rounds(mib: int, count: int) -> list[Round]:
    """Time so many, after one that touches the memory and takes the checksums, as the mirroring would have."""
    with tempfile.TemporaryDirectory(prefix="coxless-bench-") as folder:
        command = with_parent_death_signal([sys.executable, "-m", __name__, f"{folder}/store", str(mib), str(count)])
        environment = os.environ | FRESH_PAGES | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        with subprocess.Popen([*command, "0"], env=environment, stdout=subprocess.DEVNULL) as source:
            done = subprocess.run([*command, "1"], env=environment, stdout=subprocess.PIPE, check=False)
            source.kill()
    if done.returncode:
        raise click.ClickException("a fetch has failed: see above")
    return [Round(*each) for each in json.loads(done.stdout)]


def slot_of(tensors: list[Tensor], memory: Memory) -> Image:
    layout = Layout(Flattened({"state": tensors}), {}, 0, {})
    descriptor = memory.detached(layout.size)
    layout.write(Mapped(os.dup(descriptor), pin=False), SAVED.number, {})
    return Image.of_file(descriptor, SAVED.number)


def _rank(mib: int, count: int, rank: int) -> list[Round]:
    torch.manual_seed(0)
    tensors = [torch.rand((mib << 20) // 4 // TENSORS) for _ in range(TENSORS)]
    memory, transfers = Memory([]), Transfers()
    held = Held(SAVED, {} if rank else {range(1): [slot_of(tensors, memory)]})
    wire = Wire(LOOPBACK, lambda message: transfers.answer(held, message), silence=60)
    source = [Machine("source", 0, 1, address=LOOPBACK, port=wire.port, secret=wire.secret)]
    dist.broadcast_object_list(source)

    def pull(allocate: Callable[[Any, int], int]) -> list[Image]:
        wire.forget()
        return transfers.pull(wire, source[0], held, range(1), allocate, lambda: None) if rank else []

    def gloo(into: Callable[[Tensor], Tensor]) -> list[Tensor]:
        moved = list(map(into, tensors)) if rank else tensors
        works: list[Any] = [dist.irecv(each, 0) if rank else dist.isend(each, 1) for each in moved]
        for work in works:
            work.wait()
        return moved

    methods: dict[str, Callable[[], Any]] = {
        "pull_fresh": lambda: pull(lambda nth, size: memory.detached(size)),
        "gloo_fresh": lambda: gloo(torch.empty_like),
        "pull_touched": lambda: pull(lambda nth, size: os.dup(memory.reserve(nth, 0, size).descriptor)),
        "gloo_touched": lambda: gloo(lambda tensor: tensor),
    }
    with closing(wire):
        for image in methods["pull_fresh"]():
            assert all(image.tensor(name).equal(each) for name, each in zip(image.index.tensors, tensors, strict=True))
        # A method's time depends on the pages that the one before it has freed.
        orders = [random.Random(seed).sample(list(methods), len(methods)) for seed in range(count + 1)]
        return [Round(**{name: _timed(methods[name]) for name in order}) for order in orders][1:]


def _timed(method: Callable[[], object]) -> float:
    dist.barrier()
    began = time.monotonic()
    _kept = method()  # freeing it is no part of the time
    seconds = time.monotonic() - began
    dist.barrier()
    return seconds


if __name__ == "__main__":
    dist.init_process_group("gloo", init_method=f"file://{sys.argv[1]}", rank=int(sys.argv[4]), world_size=2)
    print(json.dumps(_rank(*map(int, sys.argv[2:]))))
    dist.destroy_process_group()
