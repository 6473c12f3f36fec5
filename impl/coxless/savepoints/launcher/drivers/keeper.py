"""Owns the savepoints of a launcher's ranks, from their first call of `track` to the end of the job."""

import logging
import os
import time
from collections.abc import Callable
from typing import Any

from coxless.errors import CheckpointError, CoxlessError
from coxless.runtime.config import Settings
from coxless.savepoints import calls
from coxless.savepoints.entropy import Entropy
from coxless.savepoints.launcher.drivers.answers import Answers
from coxless.savepoints.launcher.drivers.archiver import UNSEEDED
from coxless.savepoints.launcher.drivers.cluster.node import Node
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.drivers.server import Peer, Reply, Server, Start
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Target
from coxless.savepoints.launcher.lifecycle.planning import reads_remotely
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.messages import BOUNDARY, RELEASED, STEP, TICK

logger = logging.getLogger(__name__)

_OTHER_RANKS = "RANK and WORLD_SIZE are not those of its launcher, as with --sharded, which savepoints do not need"
_HOW_TO_SEED = "Or let 'coxless run' start the script itself, or give it --savepoints and keep its PYTHONPATH"
_NO_FINAL_ONE = "no checkpoint has the last weights. Let the script save them"


class Keeper:
    """Puts a launcher's drivers together, and admits its ranks. Until one calls `track`, it only listens."""

    def __init__(self, job: Job) -> None:
        self.driver = Driver(job)
        self.protects = False
        """Whether the script is known to keep savepoints."""
        self._node, self._lock = Node(self.driver), self.driver.lock
        self.answers = Answers(self.driver, self._node.messenger)
        self._told_unseeded = False
        self.server = Server(self._answer)

    @property
    def start(self) -> Start:
        """The present one."""
        return self.driver.start

    @property
    def rescued(self) -> bool:
        """Whether the rescue folder has state that no other place has."""
        return any(target is Target.RESCUE for target, _, _ in self.driver.state.checkpoints.written)

    @property
    def failure(self) -> CoxlessError | None:
        """The death of a thread that the ranks would wait for. The owner has to `close` then."""
        return self._node.failure.error or self.server.failure.error

    @property
    def entropy(self) -> Entropy:
        """The job's, or before the first plan this launcher's own."""
        return self.driver.state.ring.past.entropy or self.driver.job.entropy

    def address(self) -> str:
        """The value of `messages.ADDRESS` in the present start."""
        return f"{self.server.name}/{self.start.number}"

    def protect(self, *, started: bool) -> None:
        """The script keeps savepoints. Only the first call counts. started: its ranks run already."""
        driver, job, folder = self.driver, self.driver.job, self._node.archiver.folder
        with self._lock:
            if self.protects:
                return
            try:
                config = job.config(folder.path if folder else None)
            except ValueError as error:  # it still joins, so that the other machines learn of it
                driver.dispatch(on.Fatal(str(error)))
                config = job._replace(settings=Settings({})).config(folder.path if folder else None)
            if folder is not None:
                folder.keep, folder.keep_every = config.keep or folder.keep, config.keep_every
            driver.dispatch(on.Protected(config, started))
            self.protects = True
            self._node.start()

    # --- In the threads of the ranks

    def _answer(self, peer: Peer, call: calls.Call[Any]) -> Reply:
        if peer.start is self.start and isinstance(call, calls.RollBack):
            return self._roll_back(call), ()
        if peer.start is not None:
            return self.answers.answer(peer.start, peer.rank, call)
        with self._lock:
            if not isinstance(call, calls.Hello) or call.start != str(self.start.number):
                raise ConnectionAbortedError("its start is over")
            return self._welcome(peer, call)

    def _roll_back(self, call: calls.RollBack) -> calls.RolledBack:
        try:
            if (folder := self._node.archiver.folder) is not None:
                folder.keep_all(call.argument)
        except (OSError, CheckpointError) as error:
            return calls.RolledBack(str(error))
        return calls.RolledBack()

    def _welcome(self, peer: Peer, hello: calls.Hello) -> Reply:
        start, driver, archiver = self.start, self.driver, self._node.archiver
        if (rank := self._rank_of(hello)) is None:
            if archiver.folder is None:
                return calls.Welcome(_OTHER_RANKS), ()
            driver.dispatch(on.Fatal(f"no checkpoint of this job can be written: {_OTHER_RANKS}"))
            rank = 0
        elif rank in start.attached and not hello.only_asks:
            reason = (
                f"a second process of rank {hello.rank} calls coxless.track(), and a rank has the savepoints of "
                "only one: let 'coxless run --ranks N' start the processes, in place of mp.spawn. If it is a worker of "
                "a DataLoader, put the script's training under `if __name__ == '__main__':`"
            )
            driver.dispatch(on.Fatal(reason))
        start.attached.update(() if hello.only_asks else [rank])
        row = start.rows[rank]
        self.protect(started=True)
        self.answers.wait(start, lambda: driver.state.group.planned and not driver.state.fatal)
        state, job, saved = driver.state, driver.job, driver.state.latest
        if not start.begun:
            start.begun, driver.history.resumed_at = True, state.saved_step
        peer.start, peer.rank = start, rank
        if not (hello.seeded or hello.only_asks or self._told_unseeded) and job.entropy:
            self._told_unseeded = True
            logger.warning("the ranks have not got the job's random seed. %s. %s", UNSEEDED, _HOW_TO_SEED)
        if not hello.only_asks:
            driver.journal("resume", rank=rank, saved=saved)
            if saved is not None:
                row[TICK], row[BOUNDARY], row[STEP] = saved.tick, saved.tick, saved.step
        welcome = calls.Welcome(
            rank=start.ranks[rank],
            row=rank,
            size=start.world_size,
            full_size=job.world_size,
            every=state.config.every,
            keep_every=state.config.keep_every,
            may_shrink=state.config.limits.least < job.world_size,
            launch=state.ring.past.job,
            restarted=start.restarted,
            drills=job.drills,
            began=start.began,
            resume=saved,
            reads_remotely=state.ring.start is not None and reads_remotely(state.ring.start),
            released=archiver.address if saved is None and archiver.folder and archiver.folder.released else None,
            checkpoint=str(archiver.folder.path) if archiver.folder else "",
        )
        return welcome, [os.dup(start.page)]

    def _rank_of(self, hello: calls.Hello) -> int | None:
        """Counted from 0 here."""
        places = {str(rank): place for place, rank in enumerate(self.start.ranks)}
        return places.get(hello.rank or "") if hello.world_size == str(self.start.world_size) else None

    # --- In the supervisor's thread

    def allow_sigterm(self) -> None:
        """Let SIGTERM end the ranks."""
        for row in self.start.rows:
            row[RELEASED] = 1

    def resume_ranks(self) -> None:
        """Let the ranks go on that wait at the last savepoint."""
        with self._lock:
            self.start.released = True
            self._lock.notify_all()

    def close(self, cancelled: Callable[[], bool], *, finished: bool) -> None:
        """Wait until the last savepoint is written or handed over, and free all. No rank may run.

        Args:
            cancelled: Whether to stop waiting for the disk and the other machines.
            finished: The job has ended well.
        """
        driver = self.driver
        driver.dispatch(on.Closed())
        self.server.close()
        while driver.state.ring.phase is not Phase.LEFT:
            time.sleep(0.01)
            driver.dispatch(on.Cancelled() if cancelled() or self._is_stranded() else on.Tick())
        if self._node.failure.error is not None:
            self._node.leave(None)
        if self.protects and (result := driver.state.end.result) is not None:
            driver.journal("left", outcome=result.outcome, cancelled=cancelled())
        if self._node.archiver.folder is not None or not finished:
            self._warn_of_later_steps(finished=finished)
        self._node.close()
        driver.close()

    def _is_stranded(self) -> bool:
        """Whether no thread is left that could take this launcher out of its crew, or write its state."""
        return self._node.failure.error is not None and not self.driver.state.checkpoints.writes

    def say_last_words(self) -> None:
        """Tell again which resumes and replicas have differed, and how the drill has gone."""
        for line in filter(None, [*self.answers.verdicts.last_words(), self.driver.board.first_drift]):
            logger.warning("%s", line)

    def _warn_of_later_steps(self, *, finished: bool) -> None:
        history, folder, steps = self.driver.history, self._node.archiver.folder, self.driver.state.starts.steps
        if (saved := history.latest) is None and finished and folder is not None and folder.released:
            return  # it has resumed at its end: an update would have brought a savepoint
        committed = saved.step if saved else 0
        written = max((each.step for _, each, _ in self.driver.state.checkpoints.written), default=0)
        if committed < steps <= written:  # it has ended without the crew
            text = "this machine has written its part of step %d. If another has not, a job goes on from step %d"
            logger.warning(text, written, committed)
        elif steps > committed:
            why = f"a later one has failed ({history.refusal}), so " * bool(history.refusal) + _NO_FINAL_ONE
            logger.warning(
                "the ranks have come to step %d, and %s: %s",
                steps,
                f"the last savepoint is that of step {saved.step}" if saved else "no savepoint was taken",
                why if finished else "a job that goes on repeats the steps in between",
            )
        elif saved is not None and finished and not history.has_trained:
            logger.warning(
                "the script has ended without resuming the checkpoint of step %d. "
                "Give a new training an empty checkpoint folder",
                saved.step,
            )
        elif saved is None and history.has_trained:
            logger.warning(
                "no savepoint was taken, so nothing is saved: the tracked loops have counted no step. "
                "Loop over state.range() or a tracked loader"
            )
