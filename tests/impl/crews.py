"""Helpers for tests: crews whose ranks are threads with a connection each, or processes, on a real store server."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

from torch.distributed import PrefixStore

import coxless
from coxless import Crew
from coxless.runtime.run_identity import prefix_of
from tests.conftest import RUN
from tests.forked import Forked
from tests.project.tiers.polling import until

QUICK: dict[str, Any] = {
    "heartbeat_interval": timedelta(milliseconds=200),
    "heartbeat_timeout": timedelta(seconds=2),
    "join_timeout": timedelta(seconds=30),
    "timeout": timedelta(seconds=60),
}


def inside(store: Any, run: str = RUN) -> Any:
    """The store of one run, whose keys have the protocol's names. `store` is a store or its address."""
    opened = coxless.connect(store) if isinstance(store, str) else store
    return PrefixStore(prefix_of(run).removesuffix("/"), opened)


def keys_inside(store: Any, run: str = RUN) -> list[str]:
    """The keys of a run in a store, with the protocol's names."""
    opened = coxless.connect(store) if isinstance(store, str) else store
    return [key.removeprefix(prefix_of(run)) for key in opened.list_keys() if key.startswith(prefix_of(run))]


def in_threads[T](size: int, body: Callable[[int], T]) -> list[T]:
    """Run body(rank) for each rank in a thread of its own.

    Returns the results in the order of the ranks, or raises the first exception of a thread.
    """
    results: dict[int, T] = {}
    errors: list[BaseException] = []

    def run(rank: int) -> None:
        try:
            results[rank] = body(rank)
        except BaseException as error:  # noqa: BLE001  (raised again below)
            errors.append(error)

    threads = [threading.Thread(target=run, args=(rank,), daemon=True) for rank in range(size)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(120)
        assert not thread.is_alive(), "a rank hangs"
    if errors:
        raise errors[0]
    return [results[rank] for rank in range(size)]


def stopped(pid: int) -> None:
    """Stop a process with SIGSTOP, and wait until it has stopped."""
    os.kill(pid, signal.SIGSTOP)
    until(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T")


def patiently[T](action: Callable[[], T]) -> T:
    """Repeat an action until it succeeds within its own deadline.

    The tests use short deadlines, which may be too short on a busy machine.
    """
    deadline = time.monotonic() + 60
    while True:
        try:
            return action()
        except coxless.IterationTimeoutError, coxless.StoreUnreachableError:
            if time.monotonic() > deadline:
                raise


def crew_of(address: str, rank: int, size: int, **options: Any) -> Crew:
    return coxless.join(address, rank=rank, world_size=size, **{**QUICK, **options})


class Process:
    """A rank as a process that runs tests/impl/rank.py.

    It prints one JSON line for each iteration, and obeys the commands that `tell` sends.
    """

    def __init__(
        self,
        address: str,
        rank: int,
        size: int,
        *,
        environment: dict[str, str] | None = None,
        log: Path | None = None,
        within: Sequence[str] = (),
        **options: object,
    ) -> None:
        """Start the process.

        Args:
            address: The address of the store.
            rank: The rank.
            size: The world size.
            environment: Further environment variables.
            log: The file for its stderr, which has the library's log from WARNING on. None: that of the tests.
            within: A command that runs the command that follows it, such as `nice`.
            options: Further arguments of tests/impl/rank.py.
        """
        arguments = {"address": address, "rank": rank, "size": size, **options}
        self.rank = rank
        needs_a_new_python = within or "PYTHONPATH" in (environment or {})
        with contextlib.ExitStack() as stack:
            self.popen = (subprocess.Popen if needs_a_new_python else Forked)(
                [*within, sys.executable, "-m", "tests.impl.rank", json.dumps(arguments)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=None if log is None else stack.enter_context(log.open("w")),
                text=True,
                cwd=Path(__file__).parents[2],
                env={**os.environ, **(environment or {})},
            )

    def read(self) -> dict[str, Any]:
        """The next line that it prints; {} if it has ended."""
        assert self.popen.stdout is not None
        line = self.popen.stdout.readline()
        return json.loads(line) if line else {}

    def until(self, wanted: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Read until a line is wanted, and return this line."""
        while line := self.read():
            if wanted(line):
                return line
        raise AssertionError(f"rank {self.rank} ended before it printed what was wanted")

    def tell(self, command: str) -> None:
        assert self.popen.stdin is not None
        self.popen.stdin.write(command + "\n")
        self.popen.stdin.flush()

    def signal(self, number: signal.Signals) -> None:
        os.kill(self.popen.pid, number)

    def end(self) -> int:
        """Kill the process if it still runs. Returns its exit code."""
        if self.popen.poll() is None:
            self.popen.kill()
        for pipe in (self.popen.stdin, self.popen.stdout):
            if pipe is not None:
                pipe.close()
        return self.popen.wait(10)


# --- Ranks as processes that take one step at a time

SILENT = 3.0
"""The heartbeat timeout (s) of these ranks."""
STEPWISE: dict[str, Any] = {
    "heartbeat_interval": 0.3,
    "heartbeat_timeout": SILENT,
    "join_timeout": 60,
    "timeout": 60,
    "stepwise": True,
}
Start = Callable[..., Process]


@contextmanager
def starting(address: str) -> Iterator[Start]:
    """Yields a function that starts a rank of a crew of three. The end of the block ends all of them.

    The function takes another `address` if a rank has to reach the store in another way.
    """
    processes: list[Process] = []

    def start(rank: int, size: int = 3, **options: Any) -> Process:
        where = options.pop("address", address)
        processes.append(Process(where, rank, size, **{**STEPWISE, **options}))
        return processes[-1]

    try:
        yield start
    finally:
        for process in processes:
            process.end()


def at(number: int) -> Callable[[dict[str, Any]], bool]:
    return lambda line: line.get("iteration", 0) >= number


def founded(start: Start, **options: Any) -> list[Process]:
    """Three ranks in iteration 1."""
    ranks = [start(rank, **options) for rank in range(3)]
    for rank in ranks:
        rank.until(at(1))
    return ranks


def step(ranks: list[Process], number: int, vote: str = "ok") -> list[dict[str, Any]]:
    """Let all ranks vote, and wait until each has reached iteration `number`."""
    for rank in ranks:
        rank.tell(vote)
    return [rank.until(at(number)) for rank in ranks]


def assert_out_of_reach(ranks: list[Process], message: str) -> None:
    """Let all ranks vote. Each must end in time, with an error that contains the message."""
    for rank in ranks:
        rank.tell("ok")
    for rank in ranks:
        line = rank.until(lambda line: "error" in line)
        assert line["error"] == "StoreUnreachableError"
        assert message in line["message"]
        assert rank.popen.wait(10) == 3
