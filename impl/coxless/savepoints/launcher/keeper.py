"""Owns the savepoints of a launcher's ranks, from their first call of `track` to the end of the job."""

import logging
import os
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from coxless.errors import CoxlessError
from coxless.protocol.text import printable
from coxless.savepoints import machine, messages
from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.launcher.archiver import Archiver
from coxless.savepoints.launcher.committer import Committer
from coxless.savepoints.launcher.faults import Fault, Raised
from coxless.savepoints.launcher.history import History, Report, Taken
from coxless.savepoints.launcher.memory import Memory, Slot
from coxless.savepoints.launcher.rounds import Rounds
from coxless.savepoints.launcher.server import Peer, Reply, Server, Start
from coxless.savepoints.messages import BOUNDARY, IN_LOOP, RELEASED, STEP, TICK, Message

logger = logging.getLogger(__name__)

_SEVERAL_MACHINES = "its ranks do not all run under one launcher, which savepoints need"
_NO_FINAL_ONE = (
    "only a state.range() that runs out ends with one, and a break does not. So no checkpoint has the final weights: "
    "let the script save them"
)
_PUBLISH_EVERY = 0.5
"""Seconds."""


class Keeper:
    """The supervisor's thread calls its public methods. Until a rank calls `track`, it only listens."""

    def __init__(
        self, ranks: int, store: str, run_id: str, *, every: int | None, checkpoint: Path | None, report: Report
    ) -> None:
        """Listen.

        Args:
            ranks: How many there are.
            store: The address of the store in which savepoints are committed.
            run_id: The name of the run.
            every: The steps between two savepoints; None: as the costs and the failures suggest.
            checkpoint: The folder for checkpoints.
            report: Called for each event, from any thread.
        """
        self.protects = False
        """Whether a rank has called `track`."""
        self.fatal = ""
        """Why the job cannot train."""
        self._ranks, self._run_id, self._report = ranks, run_id, report
        self._memory = Memory([Path(tempfile.gettempdir()), Path("/var/tmp"), *filter(None, [checkpoint]), Path()])
        self._history = History(report)
        self._rounds = Rounds(self._new_start(0), every, self._memory, self._history)
        self._lock = self._rounds.changed
        self._archiver = None if checkpoint is None else Archiver(checkpoint, run_id, report)
        self._committer = Committer(store, run_id)
        self._thread = threading.Thread(target=self._commit, name="coxless-commits", daemon=True)
        self._opened = self._closing = False
        self._saved_ranks = ranks
        self._steps = 0
        """Of the foremost rank of the last start that has made any."""
        self._server = Server(self._answer)

    def _new_start(self, number: int) -> Start:
        page = messages.new_page(self._ranks)
        return Start(number, page, messages.rows_of(page))

    @property
    def start(self) -> Start:
        """The present one."""
        return self._rounds.start

    @property
    def address(self) -> str:
        """The value of `messages.ADDRESS` for the ranks of the present start."""
        return f"{self._server.name}/{self.start.number}"

    # --- In the threads of the ranks

    def _answer(self, peer: Peer, message: Message) -> Reply:
        with self._lock:
            if peer.start is None:
                return self._welcome(peer, message)
            start, rank, kind = peer.start, peer.rank, message["kind"]
            self._rounds.wait(start, lambda: True)
            if kind in ("ask", "plan", "survey", "reserve", "written"):
                reply: Reply = getattr(self._rounds, kind)(start, rank, message)
                return reply
            if kind == "running":
                start.running.add(rank)
                if len(start.running) == self._ranks:
                    self._history.running(self._history.latest.step if self._history.latest else 0)
            elif kind == "timeout":
                start.timeout = max(start.timeout, message["seconds"])
                start.timeout_is_ours |= not message["applied"]
            elif kind == "raised":
                start.raised.setdefault(rank, Raised(*message["error"]))
            elif kind == "refused":
                self.fatal = message["reason"]
                self._rounds.wait(start, lambda: False)
            elif kind == "finished":
                start.finished.add(rank)
            return {}, ()

    def _welcome(self, peer: Peer, hello: Message) -> Reply:
        start, rounds = self.start, self._rounds
        if hello["WORLD_SIZE"] != str(self._ranks) or hello["RANK"] not in map(str, range(self._ranks)):
            if self._archiver is None:
                return {"refusal": _SEVERAL_MACHINES}, ()
            self.fatal, self.protects = f"no checkpoint of this job can be written: {_SEVERAL_MACHINES}", True
            rounds.wait(start, lambda: False)
        rank = int(hello["RANK"])
        if hello["start"] != str(start.number):
            raise ConnectionAbortedError("its start is over")
        if rank in start.attached:
            self.fatal = (
                f"a second process of rank {rank} calls coxless.track(), and a rank has the savepoints of only one: "
                "let 'coxless run --ranks N' start the processes, and give each training a job of its own"
            )
        start.attached.add(rank)
        if not self.protects:
            self.protects = True
            self._thread.start()
        # Only the first rank waits for the decision: the next round may be open when the last one comes, and needs it.
        rounds.wait(
            start, lambda: self._opened and not self.fatal and (start.begun or machine.may_start(rounds.ledger))
        )
        start.begun = True
        peer.start, peer.rank, row = start, rank, start.rows[rank]
        reply: dict[str, Any] = {"rank": rank, "every": rounds.every}
        if (saved := self._saved()) is None:
            return reply, [os.dup(start.page)]
        row[TICK], row[BOUNDARY], row[STEP] = saved.tick, saved.tick, saved.step
        return reply | {"number": saved.number}, [os.dup(start.page), *self._descriptors()]

    def _saved(self) -> Saved | None:
        committed, latest = self._rounds.ledger.committed, self._history.latest
        return Saved(committed.number, committed.tick, latest.step, self._saved_ranks) if committed and latest else None

    def _descriptors(self) -> list[int]:
        """New ones, of the committed slots."""
        committed = self._rounds.ledger.committed
        assert committed is not None
        slots = [self._memory.get(rank, committed.slot) for rank in range(self._saved_ranks)]
        return [os.dup(slot.descriptor) for slot in slots if slot is not None]

    # --- In the thread of the commits

    def _commit(self) -> None:
        self._open_checkpoint()
        with suppress(CoxlessError):  # the first commit tries again, and tells
            self._committer.join()
        published = 0.0
        while True:
            with self._lock:
                self._lock.wait_for(lambda: self._closing or machine.vote(self._rounds.ledger)[1] is not None, 0.2)
                ledger, vote = machine.vote(self._rounds.ledger)
                self._rounds.move(ledger)
                if time.monotonic() - published >= _PUBLISH_EVERY or self._closing:
                    published = time.monotonic()
                    self._committer.publish(self._status())
            if vote is not None:
                try:
                    committed, reason = self._committer.commit(vote), ""
                except CoxlessError as error:
                    committed, reason = False, str(error)
                    logger.warning("a savepoint cannot be committed: %s", error)
                with self._lock:
                    self._saved_ranks = self._ranks if committed else self._saved_ranks
                    self._rounds.decided(committed=committed, reason=reason)
            elif self._closing:
                self._committer.close()
                return

    def _open_checkpoint(self) -> None:
        try:
            found = self._archiver.open(self._ranks) if self._archiver else None
        except (CoxlessError, OSError) as error:
            self.fatal = str(error)
            return
        with self._lock:
            if self._archiver and found is not None:
                saved, descriptors = found
                self._saved_ranks = saved.ranks
                for rank, descriptor in enumerate(descriptors):
                    self._memory.put(rank, 0, Slot(descriptor, writable=False))
                size = sum(os.fstat(each).st_size for each in descriptors)
                self._history.latest = Taken(saved.step, time.monotonic(), size)
                committed = machine.Savepoint(saved.number, 0, saved.tick)
                self._rounds.move(machine.Ledger(self._ranks, committed, rounds=saved.number))
                text = f"resuming the checkpoint of step {saved.step} in {printable(str(self._archiver.path))}"
                self._report("checkpoint_loaded", None, text, position=saved.step)
            self._opened = True
            self._lock.notify_all()

    def _status(self) -> dict[str, Any]:
        written = self._archiver and self._archiver.written
        return self._history.sample([row[STEP] for row in self.start.rows], self._rounds.every) | {
            "in_files": self._memory.in_files,
            "checkpoint": written and written.step,
        }

    # --- In the supervisor's thread

    def check(self) -> None:
        """Do what is due. Does not block."""
        with self._lock:
            self._rounds.check()
            if self._archiver is not None:
                self._archiver.check()
                if (saved := self._saved()) is not None and self._archiver.wants(saved):
                    self._archive(self._archiver, saved)

    def _archive(self, archiver: Archiver, saved: Saved) -> None:
        def release() -> None:
            with self._lock:
                self._rounds.move(machine.unpin(self._rounds.ledger))

        self._rounds.move(machine.pin(self._rounds.ledger))
        archiver.begin(saved, self._descriptors(), release)

    def take_last(self) -> bool:
        """Ask for a savepoint at the next step, at which the ranks wait. Returns whether the wait for it is over."""
        with self._lock:
            self._rounds.last_wanted, start = True, self.start
            trains = len(start.running) == self._ranks and any(row[IN_LOOP] for row in start.rows)
            return self._rounds.last_taken or not trains

    def allow_sigterm(self) -> None:
        """Let SIGTERM end the ranks."""
        for row in self.start.rows:
            row[RELEASED] = 1

    def resume_ranks(self) -> None:
        """Let the ranks go on that wait at the last savepoint."""
        with self._lock:
            self.start.released = True
            self._lock.notify_all()

    def time_to_complete(self, failed: set[int]) -> float:
        """Seconds that the other ranks may take for a savepoint which these ranks have written before they failed."""
        with self._lock:
            current = self._rounds.ledger.round
            possible = current is not None and current.phase is machine.Phase.OPEN and failed <= current.whole
            return 1.0 + 20 * self._history.pause if possible else 0.0

    def ranks_ended(self, fault: Fault | None, since: float) -> None:
        """No process of the start is left. fault: why, if it has failed; since: from when it made no progress."""
        with self._lock:
            ended, rounds = self.start, self._rounds
            self._steps = max(row[STEP] for row in ended.rows) or self._steps
            before_error = ended.rows[fault.rank][BOUNDARY] if fault and fault.identity else None
            rounds.ranks_ended(self._new_start(ended.number + 1), before_error)
            os.close(ended.page)
            self._lock.wait_for(lambda: machine.may_start(rounds.ledger), 0.2)  # so that the log names the right one
            if fault is not None:
                self._history.fault(fault, max(row[STEP] for row in ended.rows), since)

    def close(self, rescue: Path, cancelled: Callable[[], bool], *, finished: bool) -> bool:
        """Write the last savepoint, and free all. No rank may run.

        Args:
            rescue: Where it goes if the checkpoint folder does not take it.
            cancelled: Whether to stop waiting for the disk.
            finished: The job has ended well, so only a checkpoint folder asks for its state.

        Returns:
            Whether it was sent to `rescue`.
        """
        self.ranks_ended(None, 0.0)
        self._server.close()
        with self._lock:
            self._closing = True
            self._lock.notify_all()
        while self._thread.is_alive() and (self._opened or self.fatal) and not cancelled():
            self._thread.join(0.02)
        saved, rescued = self._saved(), False
        if self._archiver is not None or not finished:
            self._warn_of_later_steps(saved, finished=finished)
            if saved is not None and not (self._archiver and self._write_last(self._archiver, saved, cancelled)):
                self._rescue(Archiver(rescue, self._run_id, self._report), saved, cancelled)
                rescued = True
        with self._lock:
            self._memory.close()
            os.close(self.start.page)
        return rescued

    def _warn_of_later_steps(self, saved: Saved | None, *, finished: bool) -> None:
        if self._steps > (saved.step if saved else 0):
            logger.warning(
                "the ranks have come to step %d, and %s: %s",
                self._steps,
                f"the last savepoint is that of step {saved.step}" if saved else "no savepoint was taken",
                _NO_FINAL_ONE if finished else "a job that goes on repeats the steps in between",
            )
        elif saved is None and self._history.has_trained:
            logger.warning("no savepoint was taken, so nothing is saved: the tracked loops have counted no step")

    def _rescue(self, archiver: Archiver, saved: Saved, cancelled: Callable[[], bool]) -> None:
        try:
            archiver.open(self._ranks)  # a new folder
        except CoxlessError as error:
            logger.error("the state of step %d is lost: %s", saved.step, printable(str(error)))
        else:
            self._write_last(archiver, saved, cancelled)

    def _write_last(self, archiver: Archiver, saved: Saved, cancelled: Callable[[], bool]) -> bool:
        assert self._history.latest is not None
        archiver.wait(cancelled, self._history.latest.size)
        if archiver.written != saved and not archiver.busy and not cancelled():
            with self._lock:
                self._archive(archiver, saved)
            archiver.wait(cancelled, self._history.latest.size)
        if archiver.busy:
            logger.error("the checkpoint of step %d is not complete in %s", saved.step, printable(str(archiver.path)))
        return archiver.written == saved
