"""Starts the ranks of one host for the drill, watches them, and restarts the one that is killed on purpose.

This is not the supervisor of `coxless run`: that one writes its marks among the keys of a job.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from coxless.cli.doctor import drill
from coxless.cli.doctor.board import Board
from coxless.cli.doctor.drill import Orders
from coxless.cli.doctor.findings import Outcome
from coxless.launcher.dead_marks import mark_dead
from coxless.launcher.rank_process import rank_environment, with_parent_death_signal
from coxless.stores.connection import Connection

_TICK = 0.05
_LOOK_EVERY = 1.0
"""The time (s) between two looks at whether another host has failed."""


class Ranks:
    """The processes of this host's ranks. Call `close` in any case."""

    def __init__(self, board: Board, address: str, orders: Orders) -> None:
        self._board, self._address, self._orders = board, address, orders
        self._folder = tempfile.TemporaryDirectory(prefix="coxless-doctor-")
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._unstarted: dict[int, Outcome] = {}
        self._restarted = False

    def start(self) -> None:
        """Start them all."""
        for rank in self._board.me.own_ranks:
            self._start(rank, restarts=0)

    def outcomes(self, part: str, limit: float, in_vain: Callable[[], bool]) -> dict[int, Outcome]:
        """Wait until all have come through a part of the drill, or one has failed.

        Args:
            part: `drill.COLLECTIVES` or `drill.RECOVERY`.
            limit: Seconds after which a rank is taken to hang.
            in_vain: Whether another host has failed.
        """
        began = looked = time.monotonic()
        while True:
            found = {rank: self._unstarted.get(rank) or self._outcome(rank, part) for rank in self._board.me.own_ranks}
            if all(each.done for each in found.values()) or any(each.error for each in found.values()):
                return found
            now = time.monotonic()
            if now - began > limit:
                hangs = Outcome(f"no result within {limit:g} s")
                return {rank: each if each.done else hangs for rank, each in found.items()}
            if now - looked > _LOOK_EVERY:
                looked = now
                if in_vain():
                    return found
            time.sleep(_TICK)

    def close(self) -> None:
        """End the processes, and all that they have started."""
        for process in self._processes.values():
            if process.returncode is None:  # not reaped, so the number is still its own
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(process.pid, signal.SIGKILL)
        deadline = time.monotonic() + 5.0  # a process in the driver of a GPU that hangs does not end
        for process in self._processes.values():
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
        self._folder.cleanup()

    def _file(self, rank: int, kind: str) -> Path:
        return Path(self._folder.name, f"{rank}.{kind}")

    def _start(self, rank: int, *, restarts: int) -> None:
        me = self._board.me
        # What is set for the job must not reach these ranks, least of all its checkpoint folder.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("COXLESS_")}
        environment |= rank_environment(
            rank=rank,
            local_rank=rank - me.first_rank,
            ranks=me.ranks,
            world_size=me.world_size,
            restarts=restarts,
            max_restarts=1,
            store=self._address,
            run_id="doctor",
        )
        environment |= {"COXLESS_MEMBER_FILE": str(self._file(rank, "members")), "OMP_NUM_THREADS": "1"}
        command = [sys.executable, "-m", drill.__name__, json.dumps(self._orders), str(self._file(rank, "outcomes"))]
        try:
            self._file(rank, "outcomes").touch()
            with self._file(rank, "log").open("wb") as log:
                self._processes[rank] = subprocess.Popen(
                    with_parent_death_signal(command),
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
        except OSError as error:
            self._unstarted[rank] = Outcome(f"its process cannot be started on {me}: {error}")

    def _outcome(self, rank: int, part: str) -> Outcome:
        code = self._processes[rank].poll()  # first: it may report and end between the two
        lines = self._file(rank, "outcomes").read_text(encoding="ascii").split("\n")[:-1]
        told = {name: Outcome(*fields) for name, fields in map(json.loads, lines)}
        if part in told or code is None:
            return told.get(part, Outcome())
        if drill.KILLED in told and not self._restarted:
            self._restarted = True
            self._board.ask(lambda connection: self._mark_dead(connection, rank))
            self._start(rank, restarts=1)
            return Outcome()
        how = f"with code {code}" if code >= 0 else f"by signal {-code} ({signal.strsignal(-code)})"
        last = self._file(rank, "log").read_text(errors="replace").strip().rpartition("\n")[2][:300]
        return Outcome(f"its process ended {how}" + (f", after printing: {last}" if last else ""))

    def _mark_dead(self, connection: Connection, rank: int) -> None:
        with connection.within(self._orders.prefix + "/"):
            mark_dead(connection, self._file(rank, "members").read_text(encoding="ascii").split())
