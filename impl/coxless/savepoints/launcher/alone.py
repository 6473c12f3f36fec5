"""Commits the savepoints of a job that has one machine. A restart needs no plan there, and no store."""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from coxless.errors import CoxlessError
from coxless.protocol.text import printable
from coxless.savepoints import machine
from coxless.savepoints.launcher.archiver import Archiver
from coxless.savepoints.launcher.committer import PUBLISH_EVERY, Committer
from coxless.savepoints.launcher.holdings import Holdings, Job
from coxless.savepoints.launcher.rounds import Rounds

logger = logging.getLogger(__name__)


class Alone:
    """The keeper's `Driver` on one machine."""

    def __init__(self, job: Job) -> None:
        self.holdings = Holdings(job, Rounds)
        self._lock, self._rounds = self.holdings.lock, self.holdings.rounds
        self._committer = Committer(job.store, job.run_id)
        self._thread = threading.Thread(target=self._commit, name="coxless-commits", daemon=True)
        self._opened = self._closing = False

    def begin(self) -> None:
        """Open the checkpoint, and join the crew."""
        self._thread.start()

    def has_chosen(self) -> bool:
        """Whether the checkpoint is open, and the last round decided."""
        return self._opened and machine.may_start(self._rounds.ledger)

    def fill(self, rank: int, offset: int, buffer: memoryview) -> None:
        """Raises OSError, since all slots are here."""
        raise OSError(f"no other machine has a slot of rank {rank}")

    def check(self) -> None:
        """Write a checkpoint, if one is due."""
        archiver, latest = self.holdings.archiver, self.holdings.latest
        if archiver and latest and archiver.is_due and archiver.complete != latest.saved:
            self.holdings.archive(archiver, latest.saved, latest.parts)

    def _commit(self) -> None:
        holdings = self.holdings
        try:
            if holdings.archiver is not None:
                self._open_checkpoint(holdings.archiver)
        except (CoxlessError, OSError) as error:
            holdings.fatal = str(error)
        with self._lock:
            self._opened = True
            self._lock.notify_all()
        with suppress(CoxlessError):  # the first commit tries again, and tells
            self._committer.join()
        published = 0.0
        while True:
            with self._lock:
                self._lock.wait_for(lambda: self._closing or machine.vote(self._rounds.ledger)[1] is not None, 0.2)
                ledger, vote = machine.vote(self._rounds.ledger)
                self._rounds.move(ledger)
                if time.monotonic() - published >= PUBLISH_EVERY or self._closing:
                    published = time.monotonic()
                    self._committer.publish(holdings.status())
            if vote is not None:
                try:
                    committed, reason = self._committer.commit(vote), ""
                except CoxlessError as error:
                    committed, reason = False, str(error)
                    logger.warning("a savepoint cannot be committed: %s", error)
                with self._lock:
                    if committed:
                        holdings.latest = holdings.written()
                    self._rounds.decided(committed=committed, reason=reason)
            elif self._closing:
                self._committer.close()
                return

    def _open_checkpoint(self, archiver: Archiver) -> None:
        damaged: dict[str, str] = {}
        while (found := archiver.folder.take(damaged)) is not None:
            try:
                self.holdings.resume_checkpoint(self.holdings.load(*found))
                return
            except ValueError as error:
                damaged[found.name] = printable(str(error))

    def close(self, cancelled: Callable[[], bool], *, finished: bool) -> None:
        """Decide the last round, and write the last savepoint."""
        with self._lock:
            self._closing = True
            self._lock.notify_all()
        while self._thread.is_alive() and self._opened and not cancelled():
            self._thread.join(0.02)
        holdings = self.holdings
        archiver, latest = holdings.archiver, holdings.latest
        if latest is None or (finished and archiver is None):
            return
        if archiver is not None:
            archiver.hurried = not finished
        if archiver is None or not holdings.write_last(archiver, latest.saved, latest.parts, cancelled):
            holdings.rescue(latest.saved, latest.parts, cancelled)
