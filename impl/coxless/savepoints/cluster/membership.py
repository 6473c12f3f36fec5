"""A launcher's place in the crew of a job with several machines. Its rank there is its first rank in the full job."""

import json
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import timedelta
from typing import NamedTuple, TypeVar

from coxless.errors import CoxlessError, IterationTimeoutError, StoreUnreachableError
from coxless.metrics.counts import COUNTS
from coxless.protocol import keys
from coxless.protocol.values import parse_record
from coxless.runtime.config import Timing, World
from coxless.runtime.crew.crew import Crew, driver_of, in_call
from coxless.runtime.iteration import Iteration
from coxless.runtime.progress_check import moved_on
from coxless.runtime.run_identity import Wanted, wanted_run
from coxless.savepoints.cluster.records import decoded
from coxless.savepoints.launcher.holdings import Job
from coxless.stores.connect import connect
from coxless.stores.connection import Connection
from coxless.stores.torch_stores import close_store

T = TypeVar("T")

SCRIPT = "savepoints of"
"""Published while the job runs: the script's name. So a new launcher knows of the savepoints before its ranks do."""
PROGRESS = "savepoint step"
"""Published from the first commit until the job has finished."""
FINISHED = "savepoints finished"
"""Published then: the job's name. A machine that comes back later must not train from its old savepoint."""
_SLICE = timedelta(seconds=1)
_HURRIED = 3.0
"""Seconds for which a launcher that is about to end waits for the store."""


class _JobsRun(Wanted):
    @property
    def in_empty_store(self) -> str:
        """Not random: the machine that replaces the store's may reach it before those with the savepoint do."""
        return self.run or "agreed-savepoints"


class VoteNeededError(Exception):
    """The present iteration cannot commit, and the others wait for this launcher's vote."""


class MissedTheEndError(Exception):
    """This launcher was taken for lost, and the others have finished the job."""


class Decision(NamedTuple):
    """How an iteration has ended. Unless this launcher has `missed` it, all that took part see the same."""

    committed: bool
    """All of its members have voted yes."""
    same_members: bool
    all_run: bool
    """No member has said that its ranks have ended."""
    missed: bool


class Membership:
    """One thread uses it. A CoxlessError from it is final."""

    def __init__(self, job: Job, timing: Timing, hurried: Callable[[], bool]) -> None:
        """Join. hurried: whether the launcher is about to end."""
        self._timeout, self._hurried = timing.timeout.total_seconds(), hurried
        self._looked_at = 0.0
        self._between = ExitStack()
        self.has_joiner = False
        self.job = ""
        """Its name, from the first start on."""
        COUNTS.of_savepoints = True
        with ExitStack() as opened:
            store = self._retried(lambda: connect(job.store, timeout=timedelta(seconds=_HURRIED)))
            opened.callback(close_store, store)
            world, run = World(job.ranks.start, job.world_size, 1), _JobsRun(*wanted_run(job.run_id or None))
            self.crew = self._retried(lambda: Crew(store, world, timing, run=run, of_hosts=True))
            opened.callback(self.crew.leave)
            self._driver = driver_of(self.crew)
            self.iteration: Iteration
            self.vote(ok=False)
            self.crew.publish(SCRIPT, job.script)
            self._opened = opened.pop_all()

    @property
    def members(self) -> list[str]:
        """Those of the present iteration. The first one makes the plans."""
        return list(map(str, self.iteration.participants))

    @property
    def interval(self) -> float:
        """Seconds between two looks at the store."""
        return min(0.2 + self.iteration.world_size / 200, 1.0)

    def vote(self, *, ok: bool, runs: bool = False) -> Decision:
        """Wait for the end of the iteration. runs: despite a no, the ranks here go on."""
        self._between.close()
        if not ok:
            self.crew.expect_no_update()
        self.iteration = new = self._retried(lambda: self.crew.advance(ok, holds=ok or runs, timeout=_SLICE))
        if new.rejoined and self.job and self._retried(lambda: self.crew.published(FINISHED)) == self.job:
            raise MissedTheEndError
        self._between.enter_context(in_call(self.crew))  # a long time between two savepoints is no hang
        self.has_joiner = False
        complete = not (new.rejoined or new.left)
        return Decision(complete and new.committed, complete and not new.joined, all(new.holders), new.rejoined)

    def look(self) -> None:
        """Raise VoteNeededError if a member has voted no or is gone, or the store was away. Cheap if called often."""
        if time.monotonic() - self._looked_at >= self.interval:
            needed = self._ask(self._needs_vote)
            self._looked_at = time.monotonic()
            if needed or self._driver.recover_first:
                raise VoteNeededError

    def _needs_vote(self, connection: Connection) -> bool:
        iteration = self.iteration
        if (text := connection.read(keys.REGISTER)) is None:
            return True
        record = parse_record(text)
        if record.attention or (record.iteration, record.epoch) != (iteration.number, iteration.epoch):
            if moved_on(connection, iteration) is not None:
                return True
            self.has_joiner = True  # nobody else raises attention
        watched = dict.fromkeys((iteration.participants[iteration.index - 1], iteration.participants[0]))
        return any(self._driver.peers.is_dead(each) for each in watched if each != iteration.me)

    def put(self, record: NamedTuple) -> None:
        """Leave a report or a plan for the members of this iteration."""
        key, text = _key(type(record), str(self.iteration.me)), self._tag + json.dumps(record, separators=(",", ":"))
        self._ask(lambda connection: connection.set(key, text))

    def get(self, kind: type[T], member: str) -> T | None:
        """What a member has put in this iteration."""
        text = self._ask(lambda connection: connection.read(_key(kind, member))) or ""
        return decoded(kind, text.removeprefix(self._tag)) if text.startswith(self._tag) else None

    def progress(self) -> int | None:
        """See `PROGRESS`."""
        text = self._retried(lambda: self.crew.published(PROGRESS)) or ""
        return int(text) if text.isdigit() and len(text) < 20 else None

    @property
    def _tag(self) -> str:
        return f"{self.iteration.epoch} {self.iteration.number} "

    def _ask(self, question: Callable[[Connection], T]) -> T:
        try:
            return self._driver.ask(question)
        except StoreUnreachableError:
            raise VoteNeededError from None  # which waits for the store, and restores its data

    def _retried(self, attempt: Callable[[], T]) -> T:
        answered = time.monotonic()
        while True:
            try:
                return attempt()
            except IterationTimeoutError:  # those who are missing are alive
                answered = time.monotonic()
            except StoreUnreachableError:
                if time.monotonic() - answered > (_HURRIED if self._hurried() else self._timeout):
                    raise
                time.sleep(0.05)

    def await_the_others(self) -> None:
        """Wait a moment for them to leave."""
        deadline, is_dead = time.monotonic() + _HURRIED, self._driver.peers.is_dead
        others = [each for each in self.iteration.participants if each != self.iteration.me]
        with suppress(CoxlessError):
            while time.monotonic() < deadline and not self._driver.ask(lambda _: all(map(is_dead, others))):
                time.sleep(0.02)

    def leave(self, *kinds: type) -> None:
        """Delete this member's records of these kinds, and leave."""
        own = [_key(kind, str(self.iteration.me)) for kind in kinds]
        with suppress(CoxlessError):
            self._driver.ask(lambda connection: list(map(connection.delete, own)))
        with suppress(CoxlessError):
            self._opened.close()


def _key(kind: type, member: str) -> str:
    return f"savepoints:{kind.__name__.lower()}:{member}"
