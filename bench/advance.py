"""Measures the cost of agreeing on an iteration, beside barriers that tolerate no failure.

It measures latency, commands, bytes and server CPU. There is one store server process and N ranks: processes, or
threads with a connection each, spread over 64 processes. The methods run in interleaved blocks of one run, in another
order in each block.

Timings on a shared machine are noisy, so compare the ratios. Each is the median over the blocks of one method's time,
divided by another's in the same block.

Where etcd is installed, the crew is measured on it too: on a cluster of three members on this machine that writes to
disk, and on one that keeps its data in memory.

With --torchft, its agreement is measured too. Its servers listen on every interface, so use `unshare --net`.
"""

import contextlib
import datetime
import functools
import itertools
import json
import multiprocessing
import os
import queue
import random
import shutil
import statistics
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypedDict

import click
import torch

import coxless
from bench import command_line, machine
from bench.barriers import methods, report
from bench.barriers.methods import FLOOR, IN_MEMORY, METHODS, ON_ETCD
from bench.barriers.torchft_rank import TorchftRank
from bench.barriers.traffic import traffic
from coxless.stores.server import start_server
from coxless_traces.testkit.local_etcd import LocalEtcd

BLOCKS = 45
FEWER_BLOCKS = 15
"""The number of blocks for threads and on etcd, where each takes long."""
WARM_UP = 5
PROCESSES = 64
"""The number of processes for the threads. In a single process they would wait for the GIL more than for the store."""
NICE = -10
"""The nice value of the store servers, where this process may set it."""


def options_of(name: str, record: str) -> dict[str, str]:
    return {"record": record} if name.endswith("recording") else {}


def timed(meet: methods.Meet, iterations: range) -> list[float]:
    """Run these iterations, and return the seconds of each."""
    taken = []
    for i in iterations:
        begun = time.perf_counter()
        meet(i)
        taken.append(time.perf_counter() - begun)
    return taken


def run_rank(
    rank: int,
    size: int,
    servers: "Servers",
    names: list[str],
    blocks: int,
    iterations: int,
    record: str,
    torchft: Path | None,
) -> dict[str, Any]:
    """Run one rank.

    Returns:
        For each method the median of each block, the 99th percentile of all iterations, and the CPU time of the server
        during its blocks, as rank 0 reads it. All in seconds.
    """
    with methods.CONNECTING:
        store = coxless.connect(servers.address(names[0]))
    samples: dict[str, list[list[float]]] = {name: [] for name in names}
    server = dict.fromkeys(names, 0.0)
    meets: dict[str, tuple[Callable[[range], list[float]], methods.Close]] = {}
    for number, name in enumerate(names):
        with methods.CONNECTING:
            client = coxless.connect(servers.address(name))
        if torchft and name in report.TORCHFT:
            peer = TorchftRank(torchft, name, rank, size, client, f"m{number}")
            meets[name] = peer.timed, peer.close
        else:
            meet, close = METHODS[name](rank, size, client, f"m{number}", **options_of(name, record))
            meets[name] = functools.partial(timed, meet), close
    for block in range(blocks):
        # The same order for all ranks, and another one in each block, because a method can affect the one that
        # follows it.
        for name in random.Random(block).sample(names, len(names)):
            run, _ = meets[name]
            first = block * (iterations + WARM_UP)
            store.barrier(f"start:{block}:{name}", size, methods.LONG)
            run(range(first, first + WARM_UP))
            store.barrier(f"warm:{block}:{name}", size, methods.LONG)
            before = servers.cpu(name) if rank == 0 else 0.0
            samples[name].append(run(range(first + WARM_UP, first + WARM_UP + iterations)))
            store.barrier(f"end:{block}:{name}", size, methods.LONG)
            if rank == 0:
                server[name] += servers.cpu(name) - before
    for name in names:
        meets[name][1]()
    return {"blocks": {name: list(map(statistics.median, taken)) for name, taken in samples.items()},
            "p99": {name: statistics.quantiles(itertools.chain(*taken), n=100)[98] for name, taken in samples.items()},
            "server": server}  # fmt: skip


class Servers:
    """The store of each method. Methods that run a crew need a store of their own."""

    def __init__(self, names: list[str], stack: contextlib.ExitStack) -> None:
        tcp, recording = (stack.enter_context(start_server()) for _ in range(2))
        for server in (tcp, recording):
            put_first(server.pid)
        self._places: dict[str, tuple[str, tuple[int, ...]]] = dict.fromkeys(names, (tcp.address, (tcp.pid,)))
        for name in names:
            if name.endswith("recording"):
                self._places[name] = (recording.address, (recording.pid,))
            elif name in ON_ETCD:
                cluster = stack.enter_context(LocalEtcd(3, in_memory=name == IN_MEMORY))
                self._places[name] = (cluster.address("bench"), tuple(map(cluster.pid, range(3))))

    def address(self, name: str) -> str:
        return self._places[name][0]

    def cpu(self, name: str) -> float:
        """The CPU time in seconds that the servers of this method have used so far."""
        total = 0
        for pid in self._places[name][1]:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            total += int(fields[11]) + int(fields[12])
        return total / os.sysconf("SC_CLK_TCK")


def put_first(pid: int) -> None:
    """Give the process of a server precedence, where this process may.

    Otherwise the server gets one share of the CPU among a thousand clients, which in production run on other
    machines. Linux keeps a nice value for each thread, and that of the process is only its main thread's. Where Linux
    groups threads by session (autogroup), nice values count only within the session. The server has a session of its
    own, so the value of the group is set too.
    """
    with contextlib.suppress(PermissionError, FileNotFoundError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            os.setpriority(os.PRIO_PROCESS, int(thread), NICE)
        Path(f"/proc/{pid}/autogroup").write_text(f"{NICE}\n")


class Row(TypedDict):
    """The result of one method in one run.

    The times are in seconds: of each block, and over all blocks. The server's CPU time is per rank and iteration.
    `to_floor` is the time relative to the raw floor in the same block, if that was measured too.
    """

    blocks: list[float]
    to_floor: list[float]
    median: float
    p99: float
    server: float


def measure(
    size: int, blocks: int, iterations: int, names: list[str], *, threads: bool, torchft: Path | None = None
) -> dict[str, Row]:
    """Run these methods once, with so many blocks of each and so many iterations in a block."""
    record = tempfile.mkdtemp(prefix="coxless-bench-")
    try:
        with contextlib.ExitStack() as stack:
            servers = Servers(names, stack)
            arguments = [(rank, size, servers, names, blocks, iterations, record, torchft) for rank in range(size)]
            results = in_processes(arguments, min(size, PROCESSES) if threads else size)
    finally:
        shutil.rmtree(record, ignore_errors=True)
    table: dict[str, Row] = {}
    for name in names:
        medians = list(map(statistics.median, zip(*(result["blocks"][name] for result in results), strict=True)))
        table[name] = {
            "blocks": medians,
            "to_floor": [],
            "median": statistics.median(medians),
            "p99": statistics.median(result["p99"][name] for result in results),
            "server": results[0]["server"][name] / (blocks * iterations * size),
        }
    if FLOOR in table:
        for row in table.values():
            row["to_floor"] = report.times(row, table[FLOOR])
    return table


def measure_all(
    size: int, iterations: int, names: list[str], *, threads: bool, torchft: Path | None = None
) -> dict[str, Row]:
    """Measure the methods on etcd in a run of their own, with their own raw floor.

    Two clusters of three members, and as many clients again, would slow down the other methods.
    """
    plain = [name for name in names if name not in ON_ETCD]
    table = measure(size, FEWER_BLOCKS if threads else BLOCKS, iterations, plain, threads=threads, torchft=torchft)
    if len(plain) < len(names):
        on_etcd = measure(
            size, FEWER_BLOCKS, iterations, [FLOOR, *(name for name in names if name in ON_ETCD)], threads=threads
        )
        table |= {name: row for name, row in on_etcd.items() if name != FLOOR}
    return table


def in_processes(arguments: list[tuple[Any, ...]], processes: int) -> list[dict[str, Any]]:
    """The ranks of each process. A process with several ranks runs a thread for each."""
    # Fork before anything in this process talks to a store. Torch is then imported only once.
    context = multiprocessing.get_context("fork")
    results = context.Queue()

    def one(given: tuple[Any, ...]) -> None:
        try:
            results.put((given[0], run_rank(*given)))
        except Exception:  # noqa: BLE001  # the error must be printed, not kept in a future that is never read
            traceback.print_exc()
            os._exit(1)  # at once, since the others wait for this one

    def work(mine: list[tuple[Any, ...]]) -> None:
        torch.set_num_threads(1)
        # A thread that waits for the GIL wakes once in this time. At the usual 5 ms, a thousand of them keep two cores
        # busy with that alone, and their crew is never founded.
        sys.setswitchinterval(0.5)
        with ThreadPoolExecutor(len(mine)) as pool:
            for _ in pool.map(one, mine):
                pass

    started = [context.Process(target=work, args=(arguments[number::processes],)) for number in range(processes)]
    for process in started:
        process.start()
    collected: dict[int, dict[str, Any]] = {}
    while len(collected) < len(arguments):
        try:
            rank, result = results.get(timeout=1)
            collected[rank] = result
        except queue.Empty:
            if any(process.exitcode for process in started):
                for process in started:
                    process.kill()
                raise click.ClickException("a rank of the benchmark failed; its output is above") from None
    for process in started:
        process.join()
    return [collected[rank] for rank in range(len(arguments))]


@click.command(help=__doc__)
@click.option("--processes", default="2,4,8,16,32", show_default=True, help="Numbers of rank processes.")
@click.option(
    "--threads",
    default="64",
    show_default=True,
    help="Numbers of threads in 64 processes, each with a connection; empty: none.",
)
@click.option(
    "--iterations",
    default=40,
    show_default=True,
    help=f"Iterations of a block; there are {BLOCKS} blocks of each method ({FEWER_BLOCKS} with threads and on etcd).",
)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
@click.option("--name", default="advance", show_default=True, help="Name of the result files.")
@click.option(
    "--torchft",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The Python of torchft's environment. Without it, torchft is left out.",
)
def main(processes: str, threads: str, iterations: int, out: Path, name: str, torchft: Path | None) -> None:
    out.mkdir(parents=True, exist_ok=True)
    data: dict[str, Any] = {
        "command": command_line("bench.advance"),
        "machine": machine(),
        "date": datetime.date.today().isoformat(),
        "latency": {},
        "threads": {},
        "traffic": {},
    }

    def save() -> None:
        (out / f"{name}.json").write_text(json.dumps(data, indent=1) + "\n")
        report.write(data, out, name)

    names = list(METHODS)
    with_peer, python = ([*names, *report.TORCHFT], torchft.absolute()) if torchft else (names, None)
    for size in numbers(processes):
        data["latency"][size] = measure_all(size, iterations, with_peer, threads=False, torchft=python)
        report.show(f"{size} processes", data["latency"][size])
    counted = [name for name in names if not name.endswith("recording")]
    # In a process of its own: otherwise each forked rank would inherit the threads that gRPC starts for etcd.
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        for size in (4, 16):
            data["traffic"][size] = pool.submit(traffic, size, counted).result()
    if data["latency"]:
        save()
    for size in numbers(threads):
        # gloo connects every pair of ranks. Recording sends nothing to the store.
        some = [name for name in names if name not in ("gloo barrier", "coxless, recording", "naive protocol")]
        if size > 256:  # each further method would need hundreds of connections, and minutes
            some = [name for name in some if name in (FLOOR, "torch elastic barrier", "Store.barrier", "coxless")]
        elif size > 64:  # that many clients on two cores would measure Python and not etcd
            some = [name for name in some if name not in ON_ETCD]
        try:
            data["threads"][size] = measure_all(size, max(4, iterations * 16 // size), some, threads=True)
        except click.ClickException as error:
            click.echo(f"skipping {size} threads: {error.message}", err=True)
            continue
        report.show(f"{size} threads", data["threads"][size])
        save()
    click.echo(f"{out / name}.md, {out / name}.svg")


def numbers(text: str) -> list[int]:
    return [int(number) for number in text.split(",") if number]


if __name__ == "__main__":
    main()
