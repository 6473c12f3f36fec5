"""Drives one machine's real launcher in a replay, which stands in for the launcher's clock, threads and rank."""

import math
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from coxless.launcher.records import Machine
from coxless.runtime import config
from coxless.savepoints import messages
from coxless.savepoints.launcher.drivers.archiver import Progress
from coxless.savepoints.launcher.drivers.cluster.node import LOOPBACK, Node
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.lifecycle import checkpoints
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.state import QUICK, GroupPhase, Launcher
from coxless.savepoints.rank.client.writer import Layout, Mapped
from coxless.savepoints.slots import Reader
from coxless.savepoints.trees import Flattened
from coxless_traces.savepoints.conformance.machine.lockstep import Mismatch
from coxless_traces.savepoints.conformance.mirrors.crew import SteppedCrew, SteppedMember

Record = Callable[..., None]

ALIVE, KILLED, EXITED = on.Process(pids=(1,)), on.Process(-signal.SIGKILL), on.Process(0, finished=True)
_LONGEST_WAIT = 3600.0
"""Seconds on the launcher's virtual clock after which a wait counts as endless."""
_FREE_MEMORY = 1 << 40
"""The free memory (bytes) that a launcher is told of. In the model a slot always fits, whatever else runs here."""
_SETTINGS = {config.SAVEPOINT_EVERY: "1", config.MIN_RANKS: "1", config.SETUP_TIMEOUT: "900"}


def contents(slot: Reader) -> list[int]:
    """Return `[step, rank]`, the test data that a replay writes into one rank's part (`slot`) of a savepoint."""
    return list(slot.tensor(*slot.index.tensors).tolist())


class _SteppedNode(Node):
    def _aside[T](self, work: Callable[[Progress], T]) -> T:
        """Call `work` in this thread, where the real launcher uses a background thread, and return its result.

        While it waits for a thread, the launcher handles timers by the real clock, which a replay must not depend on.
        """
        return work(lambda: None)


class SteppedLauncher:
    """One machine's real launcher (the logic of `coxless run`), which a replay drives on a virtual clock.

    A method that makes the launcher take a step of the model raises Mismatch if the launcher does something else.
    """

    def __init__(
        self, who: int, machines: int, name: str, crew: SteppedCrew, folder: Path, record: Record | None
    ) -> None:
        self.now, self.rescue = 0.0, folder / f"rescue-{name}"
        self.process, self.is_stuck, self.stalled_write = EXITED, False, False
        self.writes: dict[int, Callable[[], None]] = {}
        """For each checkpoint write in progress, by number, the callback that carries it out."""
        self.result: Callable[[], object] | None = None
        """A callback that completes the running task; the replay calls it at a later step."""
        settings = config.Settings(_SETTINGS | {config.CHECKPOINT: str(folder / "checkpoints")})
        job = Job(
            range(who, who + 1), machines, "127.0.0.1:1", "replay", "", settings, self.rescue, self._hear, record=record
        )
        self.driver = Driver(job, lambda: self.now)
        self.driver.state = self.state.with_ring(past=self.state.ring.past._replace(job="replay"))
        vars(self.driver.memory)["free"] = lambda: _FREE_MEMORY
        self.node = _SteppedNode(self.driver)
        vars(self.node.archiver)["spawn"] = lambda write, work: self.writes.update({write.number: work})
        self.dispatch(on.Protected(job.config(folder)._replace(grace=_LONGEST_WAIT), started=False))
        self.task(do.Join)
        wire = self.node.messenger.wire = crew.network.listen(LOOPBACK, self.node.messenger.answer, math.inf)
        self.member = SteppedMember(crew, Machine(name, who, 1, name, LOOPBACK, port=wire.port, secret=wire.secret))
        self.node.member = self.member

    def _hear(self, *_: object, **__: object) -> None:
        """Discard a log event of the launcher, since a replay does not compare log events with the model."""

    @property
    def state(self) -> Launcher:
        return self.driver.state

    def dispatch(self, event: on.Event) -> list[Any]:
        return self.driver.dispatch(event)

    def close(self) -> None:
        self.node.leave(None)
        self.node.messenger.wire.close()
        self.node.close()
        self.driver.close()

    # --- Time

    def wait(self, done: Callable[[], object], what: str, *, pulls: bool = True) -> None:
        """Advance the launcher's virtual clock until `done()` is true, or raise Mismatch after a virtual hour.

        `what` names the awaited action in that error. Meanwhile the launcher is told that its checkpoint writes make
        progress, unless the model has stalled them. With `pulls`, so does its download of a savepoint from a peer.
        """
        began = self.now
        while not done():
            if self.now - began > _LONGEST_WAIT:
                raise Mismatch(f"the library does not {what} within an hour")
            self.now += max(QUICK, min(self.now - began, 10.0))
            for write in () if self.stalled_write else checkpoints.running(self.state):
                self.dispatch(on.WriteMoved(write.number))
            self.dispatch(on.TaskMoved() if pulls else on.Tick())
            self.end_idle_writes()

    def end_idle_writes(self) -> None:
        """Run to their end the launcher's background writes that have no step in the model.

        These are cancelled checkpoint writes, and writes of fingerprints (hashes) of the training state.
        """
        while idle := [each for each in self.state.checkpoints.writes if each.cancelled or each.order.fingerprints]:
            self.writes.pop(idle[0].number)()

    def running_write(self) -> do.Order | None:
        """Advance the clock until any queued checkpoint write has begun, and return the running write's request.

        The request says which savepoint goes to disk. Returns None if no write is running.
        """

        def is_settled() -> bool:
            order, running = self.state.checkpoints.order, checkpoints.running(self.state)
            return order is None or any(each.order.saved.tick >= order.saved.tick for each in running)

        self.end_idle_writes()
        self.wait(is_settled, "begin its write")
        return next((each.order for each in checkpoints.running(self.state)), None)

    def end_write(self) -> None:
        self.writes.pop(checkpoints.running(self.state)[0].number)()

    # --- The crew's thread

    def task[T](self, kind: type[T]) -> T:
        """Run the launcher until it asks for its next task, such as a vote or a transfer, and return that task.

        Tasks that have no step in the model are carried out on the way. Raises Mismatch if the task is not a `kind`.
        """

        def has_one() -> bool:
            while (task := self.state.ring.task or next(iter(self.dispatch(on.CrewIdle())), None)) is not None:
                if isinstance(task, do.Probe | do.Listen):
                    self.dispatch(on.TaskDone())
                elif isinstance(task, do.CheckFolder | do.Load):
                    self.node.perform(task)
                else:
                    return True
            return False

        self.wait(lambda: has_one() or has_one(), f"begin a {kind.__name__}")
        if not isinstance(task := self.state.ring.task, kind):
            raise Mismatch(f"the library begins a {type(task).__name__}, and the model a {kind.__name__}")
        return task

    def vote(self, *, ok: bool) -> None:
        if not ok:
            self.result = None
            self.dispatch(
                on.VoteNeeded()
                if self.state.training.halt is None or self.state.control.untold is None
                else on.Interrupted()
            )
        if self.state.control.untold is not None:  # its notice comes late, and the others learn it from the vote
            self.dispatch(on.ControlIdle())
            self.dispatch(on.Answered(None))
        if (vote := self.task(do.Vote)).ok != ok:
            raise Mismatch(f"the library votes {'yes' if vote.ok else 'no'}")
        self.driver.journal.vote(self.member.iteration, self.member.view, vote)

    # --- The rank

    def poll(self) -> GroupPhase:
        """Tell the launcher whether its rank's simulated process is alive, and kill or start that process as it asks.

        Returns the phase that the launcher then sees its ranks in, such as RUNNING or DOWN.
        """
        effects = self.dispatch(on.Polled((self.process,)))
        for effect in effects:
            if isinstance(effect, do.Abandon) or (isinstance(effect, do.Kill) and not self.is_stuck):
                self.process = KILLED
            elif isinstance(effect, do.Charge):
                self.dispatch(on.Charged(0.0))
            elif isinstance(effect, do.StartRanks):
                self.process = ALIVE
                self.driver.start.running.add(0)
        return self.poll() if effects else self.state.group.phase

    def stop(self) -> None:
        """Simulate a SIGTERM to the launcher, after which its rank stops without writing another savepoint.

        The grace period never runs out here, because the model represents that case as a crash.
        """
        self.dispatch(on.StopRequested(0.0))
        self.poll()
        self.dispatch(on.StopRequested(math.inf))

    def move_to(self, tick: int) -> None:
        self.driver.start.rows[0][messages.TICK] = tick

    def write(self, tick: int, step: int, *, whole: bool) -> None:
        """Write a savepoint as the rank would: ask the launcher for memory, copy test data there, and report back.

        `tick` counts the places in the script at which a savepoint is possible, and `step` is the training step. The
        rank reports success if `whole` is true, and otherwise a failed copy.
        """
        driver, rank = self.driver, self.driver.start.ranks.start
        self.move_to(tick)
        self.dispatch(on.Asked(0, tick, step))
        self.wait(lambda: driver.grants, "answer the rank")
        if (grant := driver.grants.pop(0)).slot is None:
            raise Mismatch("the library has the rank skip the savepoint")
        layout = Layout(Flattened({"state": torch.tensor([step, rank])}), {}, rank, {})
        slot = driver.memory.reserve(0, grant.slot, layout.size)
        layout.write(Mapped(os.dup(slot.descriptor), pin=False), grant.number, {})
        self.dispatch(on.Copied(0, driver.open_written(0) if whole else "the copy has failed", size=layout.size))
