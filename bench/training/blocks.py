"""Ranks that stay alive, and train in blocks that take turns.

The peak memory is the highest resident memory of a rank. In brackets is the part of it that comes after the imports,
which take most of the memory of a small model's rank.

Each method has processes of its own. In a shared process, the method that began first had a third of the page faults.
"""

import contextlib
import functools
import itertools
import multiprocessing
import re
import statistics
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import click
import torch
import torch._dynamo  # the first optimizer would import it, on each rank
import torch.distributed as dist
from torch import Tensor, nn

import coxless
from bench.training import times
from bench.training.script import SMALLEST, batch_of, chain, loss, optimizer_of
from coxless.stores.server import start_server
from coxless.training import DataParallel
from coxless.training.group.scheduling import batch_threads

LONGEST = 600.0
"""Seconds that one block may take."""

Steps = Iterator[None]
"""Each `next` makes one step."""


MODELS: dict[str, Callable[..., nn.Module]] = {
    "26 thousand": functools.partial(chain, *SMALLEST),
    "3 million": functools.partial(chain, 1000, 3),
    "19 million": functools.partial(chain, 1780, 6),
    "300 small tensors": functools.partial(chain, 32, 150),
}


def train_ddp(model: nn.Module, batch: Tensor, rank: int, size: int, address: str) -> Steps:
    host, _, port = address.rpartition(":")
    store = dist.PrefixStore("ddp", dist.TCPStore(host, int(port), is_master=False))
    with batch_threads():
        dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    parallel = nn.parallel.DistributedDataParallel(model)
    optimizer = optimizer_of(model)
    while True:
        optimizer.zero_grad()
        loss(parallel, batch).backward()
        optimizer.step()
        yield


def train_coxless(model: nn.Module, batch: Tensor, rank: int, size: int, address: str) -> Steps:
    with coxless.join(address, rank=rank, world_size=size) as crew:
        trainer = DataParallel(crew, model, optimizer_of(model))
        for step in trainer.steps(1 << 40):
            if step.position:
                yield
            loss(model, batch).backward()


METHODS = {"DDP": train_ddp, "coxless": train_coxless}
OTHERS = [method for method in METHODS if method != "DDP"]
COLUMNS = (
    *("parameters", "ranks", *times.titles(OTHERS)),
    *(f"{method} / DDP, peak memory (without imports)" for method in OTHERS),
)


class Case(NamedTuple):
    model: str
    batch_norm: bool
    size: int


def begin(case: Case, method: str, rank: int, address: str) -> Steps:
    """The steps of one rank."""
    torch.manual_seed(0)
    model = MODELS[case.model](batch_norm=case.batch_norm)
    return METHODS[method](model, batch_of(model, rank), rank, case.size, address)


class Block(NamedTuple):
    """What was measured in some steps."""

    seconds: list[float]
    """Of each step."""
    peak: float
    """The highest resident memory so far, in bytes."""
    grown: float
    """The part of it that has come after the imports."""


def serve(orders: Connection, case: Case, method: str, rank: int, address: str) -> None:
    """One rank: it makes as many steps as it is told, again and again."""
    torch.set_num_threads(1)
    Path("/proc/self/clear_refs").write_text("5")  # the highest memory so far is forgotten
    before = resident()
    steps = begin(case, method, rank, address)
    while orders.poll(LONGEST):
        count = orders.recv()
        # The first step does not count. It brings the ranks together, and the model into the caches.
        ends = [time.perf_counter() for _ in itertools.islice(steps, 1 + count)]
        seconds = [end - begin for begin, end in itertools.pairwise(ends)]
        orders.send(Block(seconds, resident(), resident() - before))


def resident() -> int:
    """The highest resident memory of this process, in bytes."""
    found = re.search(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) * 1024


@contextlib.contextmanager
def ranks_of(case: Case, method: str) -> Iterator[list[Connection]]:
    """Starts the ranks of one method, on a store of their own."""
    # fork, before anything here trains: torch is imported once for all
    context = multiprocessing.get_context("fork")
    with start_server() as server, contextlib.ExitStack() as stack:
        ends = []
        for rank in range(case.size):
            mine, theirs = context.Pipe()
            process = context.Process(target=serve, args=(theirs, case, method, rank, server.address))
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            ends.append(stack.enter_context(mine))
        yield ends


def block_of(ranks: list[Connection], steps: int) -> Block:
    """The times of the slowest rank, and the mean of their memory."""
    for end in ranks:
        end.send(steps)
    results = []
    for rank, end in enumerate(ranks):
        if not end.poll(LONGEST):
            raise click.ClickException(f"rank {rank} has not finished within {LONGEST:g} s")
        try:
            results.append(end.recv())
        except EOFError:
            raise click.ClickException(f"rank {rank} failed; what it printed is above") from None
    seconds, peak, grown = zip(*results, strict=True)
    return Block(max(seconds, key=sum), statistics.mean(peak), statistics.mean(grown))


def measure(case: Case, blocks: int, seconds: float) -> dict[str, list[Block]]:
    """The blocks of each method."""
    with contextlib.ExitStack() as stack:
        ranks = {method: stack.enter_context(ranks_of(case, method)) for method in METHODS}
        first = {method: block_of(ranks[method], times.WARM_UP) for method in METHODS}
        steps = max(3, round(seconds / min(first["DDP"].seconds)))  # the median of two is their mean
        taken: dict[str, list[Block]] = {method: [] for method in METHODS}
        for block in range(blocks):
            for method in METHODS if block % 2 else reversed(METHODS):
                taken[method].append(block_of(ranks[method], steps))
        return taken


def compare(case: Case, blocks: int, seconds: float) -> list[object]:
    """One row of the table."""
    taken = measure(case, blocks, seconds)
    last = {method: each[-1] for method, each in taken.items()}
    return [
        case.model + (", BatchNorm" if case.batch_norm else ""),
        case.size,
        *times.cells({method: [block.seconds for block in each] for method, each in taken.items()}),
        *(f"{last[each].peak / last['DDP'].peak:.2f} ({last[each].grown / last['DDP'].grown:.2f})" for each in OTHERS),
    ]
