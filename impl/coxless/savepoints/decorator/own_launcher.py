"""Keeps the savepoints in the rank's own process, for a job that `coxless run` has not started.

A thread stands in for the launcher, and each rank counts as a machine. So the next rank has a mirror of its savepoint,
and a rank that something else restarts gets it from there.
"""

import logging
import os
import signal
import tempfile
import threading
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from coxless._internal.threads import ThreadFailure
from coxless.events import happened
from coxless.launcher.events import backoff
from coxless.launcher.rank import Rank
from coxless.protocol.variables import path_variable, variable
from coxless.runtime.config import RESCUE, Settings, world_from
from coxless.runtime.launchers import JOB_RUN_ID, JOB_STORE, meet_launcher
from coxless.runtime.run_identity import wanted_run
from coxless.savepoints.calls import Unparked
from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.drivers.keeper import Keeper
from coxless.savepoints.launcher.external import ExternalProcess
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.launcher.rank_group import RankGroup
from coxless.savepoints.messages import SIGNALLED
from coxless.stores.connect import address_from_env, store_from_env
from coxless.stores.listening import bind, listen

logger = logging.getLogger(__name__)

_TICK = 0.01
_LOOPBACK = "127.0.0.1"
_CHANGED = "this process has changed objects that no savepoint restores, and only 'coxless run' could restart it"
_served: list[object] = []
"""The store that this process serves for the others. A later elastic function needs it, too."""


class OwnLauncher:
    """The launcher of one call of an elastic function."""

    def __init__(self, job: Job) -> None:
        self.keeper = Keeper(job)
        self._rank = Rank(job.ranks.start, backoff(0), lambda *_, **__: None)
        self._process = self._rank.process = ExternalProcess(os.getpid(), self._signal)
        self._leaves = threading.Event()
        self.is_terminated = False
        self.failure = ThreadFailure("keeps the savepoints", partial(_end_calls, self.keeper))
        self._thread = threading.Thread(target=self.failure(self._run), name="coxless-launcher", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        keeper = self.keeper
        try:
            while not keeper.protects and not self._leaves.wait(_TICK):
                pass
            group = RankGroup([self._rank], keeper, _cannot_launch, lambda *_: None) if keeper.protects else None
            while group and self._rank.ended is None and not keeper.failure and not self._leaves.wait(_TICK):
                if self.is_terminated or keeper.start.rows[0][SIGNALLED]:
                    self.is_terminated = True
                    group.take_last(lambda: keeper.driver.job.grace)
                    break
                group.poll()
        finally:
            keeper.driver.abort_calls()
            keeper.close(lambda: False, finished=self._process.returncode == 0)
            if keeper.rescued:
                logger.warning(
                    "the training state is saved in %s: give that as the checkpoint", keeper.driver.job.rescue
                )
            keeper.say_last_words()

    def _signal(self, number: int) -> None:
        if number == signal.SIGKILL and self.keeper.start.rows[0][SIGNALLED]:
            self.is_terminated = True
        elif number == signal.SIGKILL and self.keeper.parked:
            self.keeper.unpark(Unparked(over=_CHANGED))
        elif number == signal.SIGKILL:
            logger.error("this rank has not left its elastic function after a fault, so it ends: start it again")
            os.kill(os.getpid(), number)

    def close(self, *, finished: bool) -> None:
        """Wait until the savepoint is written or handed over, and after a success until all ranks have finished."""
        if finished:
            self._process.returncode = 0
        else:
            self._leaves.set()
        self._thread.join()


@contextmanager
def own_launcher(number: int) -> Iterator[str]:
    """Yields the address of the launcher. number: of the function, among those of the script."""
    with ExitStack() as opened:
        launcher, finished = OwnLauncher(_job(opened, number)), False
        try:
            yield launcher.keeper.address(0)
            finished = True
        finally:
            launcher.close(finished=finished)
            if launcher.is_terminated:
                signal.raise_signal(signal.SIGTERM)  # to the script's handler, or to end the process
                raise SystemExit(128 + signal.SIGTERM) from None
            if error := launcher.failure.error or launcher.keeper.failure:
                raise error


def _job(opened: ExitStack, number: int) -> Job:
    world = world_from(None, None, 1)
    if world.world_size == 1:
        opened.callback([server := listen(bind(_LOOPBACK, 0), _LOOPBACK)].clear)
        store, run = f"{_LOOPBACK}:{server.port}", wanted_run(None).run or uuid.uuid4().hex[:8]
    elif (of_hosts := variable(JOB_STORE, os.environ)) is not None:
        store, run = of_hosts, variable(JOB_RUN_ID, os.environ) or ""
    else:
        meet_launcher()
        _served[:] = _served or [store_from_env()]
        store, run = address_from_env(), wanted_run(None).run or ""
    run = f"{run[:40]}-{number}" if number and run else run
    rescue = path_variable(RESCUE, os.environ) or Path(tempfile.gettempdir(), f"coxless-rescue-{uuid.uuid4().hex[:8]}")
    return Job(range(world.rank, world.rank + 1), world.world_size, store, run, "", Settings(), Path(rescue), _report)


def _end_calls(keeper: Keeper, _: Exception) -> None:
    """The rank leaves its function, and finds no launcher to wait for."""
    with closing(keeper.server):
        keeper.driver.abort_calls()
    if keeper.driver.state.ring.phase is not Phase.LEFT:  # the other ranks would take this one for alive
        keeper.driver.dispatch(on.Cancelled())


def _cannot_launch(rank: int) -> None:
    raise OSError(f"rank {rank} has left its elastic function, and only 'coxless run' can start it again")


def _report(name: str, rank: int | None, detail: str, **fields: object) -> None:
    level = logging.WARNING if name in ("rank_failed", "savepoint_resumed") else logging.INFO
    happened(name, logger, level, "%s", detail, rank=rank, **fields)
