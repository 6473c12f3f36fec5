"""Owns the savepoints of a launcher's ranks, from their first call of `track` to the end of the job."""

import logging
import mmap
import os
import time
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from coxless.savepoints import machine, messages
from coxless.savepoints.launcher.faults import Fault, Raised
from coxless.savepoints.launcher.holdings import Holdings, Job
from coxless.savepoints.launcher.rounds import PATIENCE, Rounds
from coxless.savepoints.launcher.server import Parked, Peer, Reply, Server, Start
from coxless.savepoints.launcher.verdicts import Drill
from coxless.savepoints.messages import (
    ABORTED,
    BOUNDARY,
    IN_CALL,
    IN_LOOP,
    RELEASED,
    STEP,
    TICK,
    Elastic,
    Message,
    Result,
)

logger = logging.getLogger(__name__)

_OTHER_RANKS = "RANK and WORLD_SIZE are not those of its launcher, as with --sharded, which savepoints do not need"
_TOO_LATE = (
    "with --savepoints, or job_info() outside of the elastic function, the launcher needs the checkpoint folder before "
    "the script runs: give --checkpoint"
)
_FOR_A_LATE_RANK = 60.0
_LEFT = Raised("CoxlessError", "it has left its elastic function", "a call of its launcher", "", in_collective=False)
_NO_FINAL_ONE = (
    "only a state.range() that runs out ends with one, and a break does not. So no checkpoint has the final weights: "
    "let the script save them"
)


class Driver(Protocol):
    """Commits the savepoints, in a thread of its own."""

    holdings: Holdings[Any]

    def begin(self) -> None:
        """The script is known to keep savepoints."""

    def has_chosen(self) -> bool:
        """Whether `holdings.latest` is what the present start resumes. The caller has the lock."""

    def fill(self, rank: int, offset: int, buffer: memoryview) -> None:
        """Copy bytes of that savepoint from another machine. Raises OSError."""

    def check(self) -> None:
        """Do what is due, without blocking. The caller has the lock."""

    def close(self, cancelled: Callable[[], bool], *, finished: bool) -> None:
        """See that the last savepoint outlives this launcher."""


class Keeper:
    """The supervisor's thread calls its public methods. Until a rank calls `track`, it only listens."""

    def __init__(self, job: Job, driver: Callable[[Job], Driver]) -> None:
        self.protects = False
        """Whether the script is known to keep savepoints."""
        self.driver = driver(job)
        self.holdings: Holdings[Rounds] = self.driver.holdings
        self._rounds, self._history, self._lock = self.holdings.rounds, self.holdings.history, self.holdings.lock
        self.steps = 0
        """Of the foremost rank of the last start that has made any."""
        self.was_interrupted = False
        """Whether the last start that has trained has ended within a tracked loop."""
        self.processes = list(range(len(job.ranks)))
        """Which of the launcher's processes runs each rank of the present start."""
        self.parked: dict[int, Parked] = {}
        """By process."""
        self._server = Server(self._answer)

    @property
    def start(self) -> Start:
        """The present one."""
        return self._rounds.start

    def address(self, process: int) -> str:
        """The value of `messages.ADDRESS` in the present start. The processes of a launcher count from 0."""
        return f"{self._server.name}/{self.start.number}/{process}"

    def protect(self) -> None:
        """The script keeps savepoints."""
        with self._lock:
            if not self.protects:
                self.protects = True
                self.driver.begin()

    # --- In the threads of the ranks

    def _answer(self, peer: Peer, message: Message) -> Reply:
        if peer.start is not None and message["kind"] == "read":
            return self._read(message["rank"], message["offset"], message["length"])
        with self._lock:
            if peer.start is None:
                if message["start"] != str(self.start.number):
                    raise ConnectionAbortedError("its start is over")
                return self._park(message) if message["kind"] == "park" else self._welcome(peer, message)
            start, rank, kind = peer.start, peer.rank, message["kind"]
            self._rounds.wait(start, lambda: True)
            if "bound" in message:
                self._keep_bound(start, kind, *message["bound"])
            if kind in ("ask", "plan", "survey", "reserve", "written", "committed"):
                reply: Reply = getattr(self._rounds, kind)(start, rank, message)
                return reply
            if kind in ("open", "last", "fingerprint", "expected", "checked"):
                reply = getattr(self, f"_{kind}")(start, rank, message)
                return reply
            if kind == "running":
                start.running.add(rank)
                if len(start.running) == len(start.ranks):
                    self._history.running(self._history.latest.step if self._history.latest else 0)
            elif kind == "timeout":
                start.timeout = max(start.timeout, message["seconds"])
                start.timeout_is_ours |= not message["applied"]
            elif kind == "raised":
                start.raised.setdefault(rank, Raised(*message["error"]))
            elif kind == "refused":
                start.refusal = message["reason"]
                self._rounds.wait(start, lambda: False)
            elif kind == "finished":
                start.finished.add(rank)
            return {}, ()

    def _welcome(self, peer: Peer, hello: Message) -> Reply:
        start, rounds, holdings = self.start, self._rounds, self.holdings
        if (rank := self._rank_of(hello)) is None:
            if holdings.archiver is None or "elastic" in hello:
                return {"refusal": _OTHER_RANKS}, ()
            holdings.fatal, rank = f"no checkpoint of this job can be written: {_OTHER_RANKS}", 0
        elif rank in start.attached and "only_asks" not in hello:
            holdings.fatal = (
                f"a second process of rank {hello['RANK']} calls coxless.track(), and a rank has the savepoints of "
                "only one: let 'coxless run --ranks N' start the processes, in place of mp.spawn"
            )
        start.attached.update(() if "only_asks" in hello else [rank])
        if "elastic" in hello:
            start.rows[rank][IN_CALL] = 1
            self._adopt(Elastic(*hello["elastic"]))
        self.protect()
        # Only the first rank waits for the decision: the next round may be open when the last one comes, and needs it.
        rounds.wait(start, lambda: not holdings.fatal and (start.begun or self.driver.has_chosen()))
        if not start.begun:
            start.begun, start.iteration = True, start.number + rounds.ledger.rounds + 1
            self._history.resumed_at = holdings.latest.saved.step if holdings.latest else 0
        peer.start, peer.rank, row = start, rank, start.rows[rank]
        reply: Message = {"rank": start.ranks[rank], "row": rank, "every": rounds.every}
        reply |= {"size": start.world_size, "full_size": holdings.job.world_size, "may_shrink": holdings.may_shrink}
        reply |= {"launch": holdings.launch, "restarted": holdings.restarted, "drills": holdings.job.drills}
        reply["began"] = start.began
        if "elastic" in hello:
            reply |= {"store": holdings.job.store, "name": rounds.name or f"{self._server.name} {start.number}"}
            reply |= {"iteration": start.iteration, "archives": holdings.archiver is not None}
        if holdings.latest is not None:
            saved = holdings.latest.saved
            if "only_asks" not in hello:
                row[TICK], row[BOUNDARY], row[STEP] = saved.tick, saved.tick, saved.step
            reply["resume"] = saved.number, saved.ranks
        elif holdings.archiver is not None and holdings.archiver.folder.released:
            reply["released"] = holdings.archiver.address
        return reply, [os.dup(start.page)]

    def _rank_of(self, hello: Message) -> int | None:
        """Counted from 0 here. A process that has outlived a start still has the variables of that one."""
        if "elastic" in hello:
            fits = hello["WORLD_SIZE"] in map(str, range(self.holdings.job.world_size + 1))
            return self.processes.index(hello["process"]) if fits else None
        start = self.start
        fits = hello["WORLD_SIZE"] == str(start.world_size) and hello["RANK"] in map(str, start.ranks)
        return start.ranks.index(int(hello["RANK"])) if fits else None

    def _adopt(self, elastic: Elastic) -> None:
        holdings = self.holdings
        if holdings.elastic is None and self.protects and elastic.checkpoint and holdings.archiver is None:
            holdings.fatal, elastic = _TOO_LATE, elastic._replace(checkpoint=None)
        try:
            if holdings.elastic is None:
                holdings.adopt(elastic)
        except ValueError as error:
            holdings.fatal = str(error)

    def _keep_bound(self, start: Start, kind: str, tick: int, seconds: float) -> None:
        """`every=` of an elastic function: a savepoint has to be in the folder before the next such one is taken."""
        archiver, holdings, deadline = self.holdings.archiver, self.holdings, time.monotonic() + seconds
        assert archiver is not None

        def is_kept() -> bool:
            current, latest = self._rounds.ledger.round, holdings.latest
            undecided = current is not None and current.savepoint.tick == tick
            return not (archiver.lags_behind(tick) and (undecided or (latest and latest.saved.tick >= tick)))

        if kind == "written":
            archiver.owed = tick
        while kind == "ask" and time.monotonic() < deadline and not self._rounds.wait(start, is_kept, 0.005):
            pass  # the end of a write wakes nobody

    def _park(self, message: Message) -> Reply:
        start, parked = self.start, Parked(message["since"])
        if start.released:
            return {"over": "the job is being stopped"}, ()
        if not start.aborted:
            start.raised.setdefault(self.processes.index(message["process"]), _LEFT)
        self.parked[message["process"]] = parked
        self._lock.wait_for(lambda: parked.answer is not None)
        return parked.answer or {}, ()

    def _await_decision(self, start: Start, rank: int) -> None:
        """Of a round that the rank has written. It stays open for good if another rank tracks nothing."""
        rounds = self._rounds
        limit = None if len(start.attached) == len(start.ranks) else _FOR_A_LATE_RANK
        rounds.wait(start, lambda: rounds.ledger.round is None or rank not in rounds.ledger.round.whole, limit)

    def _last(self, start: Start, rank: int, message: Message) -> Reply:
        """A training is over, and the rank asks for its last savepoint."""
        self._await_decision(start, rank)
        saved = self.holdings.latest and self.holdings.latest.saved
        return {"savepoint": saved and (saved.number, saved.ranks), "tick": saved.tick if saved else -1}, ()

    def _fingerprint(self, start: Start, rank: int, message: Message) -> Reply:
        holdings, number, rounds = self.holdings, message["savepoint"], self._rounds
        holdings.fingerprints.add(number, start.ranks[rank], message["entries"], complete=message["complete"])
        needed = holdings.latest and holdings.latest.saved, holdings.archiver and holdings.archiver.writing
        holdings.fingerprints.prune([each.number for each in needed if each])
        if not (message["complete"] and holdings.verdicts.drill is Drill.DUE):
            return {}, ()
        self._lock.notify_all()
        if start.ranks[rank] != 0:
            return {}, ()
        self._await_decision(start, rank)
        if holdings.latest is None or holdings.latest.saved.number != number:
            return {}, ()
        rounds.wait(start, lambda: holdings.fingerprints.are_complete(number, start.ranks), PATIENCE)
        holdings.verdicts.drill, start.drilled = Drill.KILLED, True
        return {"drill": True}, ()

    def _expected(self, start: Start, rank: int, message: Message) -> Reply:
        return {"entries": self.holdings.fingerprints.of(message["savepoint"], message["rank"])}, ()

    def _checked(self, start: Start, rank: int, message: Message) -> Reply:
        holdings, result = self.holdings, Result(message["result"])
        first = holdings.verdicts.add(start, rank, result, message["reason"])
        if result is Result.DIFFERS and holdings.job.settings.exact():
            if first:
                holdings.fatal = f"the resume at step {self._history.resumed_at} is not exact, and --exact forbids that"
            self._rounds.wait(start, lambda: False)  # so no later savepoint replaces the right one
        return {}, ()

    def _open(self, start: Start, rank: int, message: Message) -> Reply:
        image = self.holdings.latest and self.holdings.latest.slot(message["rank"])
        extents = image.extents if image else ()
        files = list(dict.fromkeys(each.file for each in extents))
        places = [(files.index(file), offset, length) for file, offset, length in extents]
        return {"extents": places}, [os.dup(each.descriptor) for each in files]

    def _read(self, rank: int, offset: int, length: int) -> Reply:
        descriptor = messages.memory_file("coxless-read")
        try:
            os.ftruncate(descriptor, length)
            self.driver.fill(rank, offset, memoryview(mmap.mmap(descriptor, length)))
        except OSError as error:
            os.close(descriptor)
            return {"reason": str(error)}, ()
        return {}, [descriptor]

    # --- In the supervisor's thread

    def check(self) -> None:
        """Do what is due. Does not block."""
        with self._lock:
            self._rounds.check()
            if self.holdings.archiver is not None:
                self.holdings.archiver.check()
                self.holdings.archive_fingerprints(self.holdings.archiver)
            self.driver.check()

    def take_last(self) -> bool:
        """Ask for a savepoint at the next step, at which the ranks wait. Returns whether the wait for it is over."""
        with self._lock:
            if not self._rounds.last_wanted:
                self._rounds.last_wanted = True
                self._lock.notify_all()
            start, current = self.start, self._rounds.ledger.round
            trains = len(start.running) == len(start.ranks) and any(row[IN_LOOP] for row in start.rows)
            undecided = current is not None and len(current.whole) == len(start.ranks)
            return self._rounds.last_taken or not (trains or undecided)

    def allow_sigterm(self) -> None:
        """Let SIGTERM end the ranks."""
        for row in self.start.rows:
            row[RELEASED] = 1

    def resume_ranks(self) -> None:
        """Let the ranks go on that wait at the last savepoint."""
        with self._lock:
            self.start.released = True
            self.answer_parked({"over": "the job is being stopped"})

    def abort(self) -> None:
        """Have the ranks leave their elastic function."""
        with self._lock:
            self.start.aborted = True
            for row in self.start.rows:
                row[ABORTED] = 1
            self._lock.notify_all()

    def answer_parked(self, answer: Message, processes: Iterable[int] | None = None) -> None:
        """Tell these parked processes, or all, the next "start", or why the job is "over"."""
        with self._lock:
            for process in list(self.parked if processes is None else self.parked.keys() & processes):
                self.parked.pop(process).answer = answer
            self._lock.notify_all()

    def tick_to_resume(self) -> int | None:
        """That of the last savepoint, or -1. None while its vote is open."""
        with self._lock:
            latest = self.holdings.latest
            return (latest.saved.tick if latest else -1) if machine.may_start(self._rounds.ledger) else None

    def time_to_complete(self, failed: set[int]) -> float:
        """Seconds that the other ranks may take for a savepoint which these ranks have written before they failed."""
        with self._lock:
            return self._rounds.time_to_complete(failed)

    def ranks_ended(self, fault: Fault | None, since: float) -> None:
        """No process of the start is left. fault: why, if it has failed; since: from when it made no progress."""
        with self._lock:
            ended, rounds = self.start, self._rounds
            self.steps = max(row[STEP] for row in ended.rows) or self.steps
            if len(ended.running) == len(ended.ranks):
                self.was_interrupted = any(row[IN_LOOP] for row in ended.rows)
            before_error = ended.rows[fault.rank][BOUNDARY] if fault and fault.identity else None
            rounds.ranks_ended(Start.new(ended.number + 1, ended.ranks, ended.world_size), before_error)
            os.close(ended.page)
            self.holdings.restarted = True
            if fault is not None:
                self._lock.wait_for(lambda: machine.may_start(rounds.ledger), 0.2)  # so the log names the right one
                self._history.fault(fault, max(row[STEP] for row in ended.rows), since)

    def close(self, cancelled: Callable[[], bool], *, finished: bool) -> bool:
        """Write the last savepoint or hand it over, and free all. No rank may run.

        Args:
            cancelled: Whether to stop waiting for the disk and the other machines.
            finished: The job has ended well, so only a checkpoint folder asks for its state.

        Returns:
            Whether it was sent to the rescue folder.
        """
        holdings = self.holdings
        self.ranks_ended(None, 0.0)
        self.answer_parked({"over": "the launcher has ended"})
        self._server.close()
        self.driver.close(cancelled, finished=finished)
        if holdings.archiver is not None or not finished:
            self._warn_of_later_steps(finished=finished)
        with self._lock:
            holdings.latest = None
            holdings.memory.close()
            os.close(self.start.page)
        return holdings.rescued

    def say_last_words(self) -> None:
        """Tell again which resumes have differed, and how the drill has gone."""
        for line in self.holdings.verdicts.last_words():
            logger.warning("%s", line)

    def _warn_of_later_steps(self, *, finished: bool) -> None:
        saved, archiver = self._history.latest, self.holdings.archiver
        if saved is None and finished and archiver is not None and archiver.folder.released:
            return  # it has resumed at its end: an update would have brought a savepoint
        if self.steps > (saved.step if saved else 0):
            logger.warning(
                "the ranks have come to step %d, and %s: %s",
                self.steps,
                f"the last savepoint is that of step {saved.step}" if saved else "no savepoint was taken",
                _NO_FINAL_ONE if finished else "a job that goes on repeats the steps in between",
            )
        elif saved is not None and finished and not self._history.has_trained:
            logger.warning("the script has ended without resuming the checkpoint of step %d", saved.step)
        elif saved is None and self._history.has_trained:
            logger.warning("no savepoint was taken, so nothing is saved: the tracked loops have counted no step")
