"""Which launcher runs a rank. A second one stops before it starts a process, unless the first is gone or cut off.

A launcher holds a claim in the store for each of its ranks. Nothing is written to keep it. A newcomer marks the claim
as asked, and a launcher that lives answers. So no clocks are compared.

The crew does not depend on claims: of two processes of one rank it takes the newer (property S6). A launcher whose
rank was taken over logs `rank_replaced`, does not restart it, runs its other ranks on, and ends with 1.
"""

import json
import logging
import os
import socket
import time
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import NamedTuple

from coxless._internal.processes import pid_namespace
from coxless.errors import CorruptStoreError, CoxlessError
from coxless.launcher.dead_marks import present_run
from coxless.launcher.events import Kind
from coxless.launcher.rank import Rank
from coxless.launcher.rank_process import state_of
from coxless.launcher.watch.hangs import CrewView
from coxless.protocol import keys
from coxless.protocol.notes import ProcessNote, parse_as
from coxless.protocol.text import printable
from coxless.protocol.values import DEAD, LEFT, parse_member
from coxless.runtime.run_identity import prefix_of
from coxless.stores.connection import Connection

logger = logging.getLogger(__name__)

_POLL = 0.2
"""Seconds between two looks of a newcomer."""
_LONGEST_WAIT = 120.0
"""Seconds that a newcomer waits for one sign of life at most, whatever the store says about intervals."""
_SOON = 2.0
"""After so long (s) the log says what a newcomer waits for."""


def claim_key(rank: int) -> str:
    """The key of a rank's claim. It has the prefix of the run, if the launcher knows the run."""
    return f"launcher_of_rank_{rank}"


class Claim(NamedTuple):
    """A launcher's claim to a rank."""

    launcher: str = ""
    """A random name."""
    host: str = ""
    pid: int = 0
    kernel: str = ""
    """Among which processes `pid` counts: the boot and the namespace; "": not known."""
    interval: float = 1.0
    """Seconds between two looks of the launcher."""
    asked: bool = False
    answers: int = 0
    stopping: bool = False

    def __str__(self) -> str:
        return json.dumps(self._asdict(), separators=(",", ":"))

    @property
    def who(self) -> str:
        """The launcher, for people."""
        return f"the launcher on host {printable(self.host[:255])} (process {self.pid})"


def parse_claim(text: str | None) -> Claim | None:
    """None for anything but a claim. Fields that a later version has added are ignored."""
    try:
        found = json.loads(text or "")
        claim = Claim(**{name: found[name] for name in Claim._fields})
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    return claim if list(map(type, claim)) == list(map(type, Claim())) else None


class Availability(Enum):
    """Whether a newcomer may run a rank."""

    FREE = auto()
    BUSY = auto()
    UNKNOWN = auto()


class Signs(NamedTuple):
    """What a newcomer has seen of a rank's launcher and of its newest process."""

    claim: Claim | None = None
    answered: bool = False
    """The launcher has answered, and is not stopping."""
    dead: bool = False
    """The launcher ran on this machine, and its process is gone. Its ranks have ended with it."""
    note: ProcessNote | None = None
    """None if the process has left, or is dead, or there was none."""
    evicted: bool = False
    """The crew has gone on without that process."""
    beats: int = 0
    """How often its heartbeat has changed."""
    unanswered: float = 0.0
    """Seconds since the launcher was asked."""
    silent: float = 0.0
    """Seconds since the heartbeat has changed."""


def verdict(signs: Signs) -> Availability:
    """Whether the rank is free for a newcomer."""
    claim, note = signs.claim, signs.note
    if signs.dead or signs.evicted:
        return Availability.FREE
    if signs.answered:
        return Availability.BUSY
    if claim is not None and signs.unanswered < min(3 * claim.interval + 2.0, _LONGEST_WAIT):
        return Availability.UNKNOWN
    if note is None or (note.quiet >= note.timeout and not note.waits):
        return Availability.FREE
    if signs.beats > 1:  # one may have been on its way when the process died
        return Availability.BUSY
    if signs.silent < min(1.5 * note.heartbeat_interval + 1.0, _LONGEST_WAIT):
        return Availability.UNKNOWN
    return Availability.FREE


class Claims:
    """The claims of one launcher. Each method raises ConnectionBroken."""

    def __init__(self, ranks: Iterable[Rank], run_id: str, interval: float) -> None:
        """run_id "": not known. `interval`: the seconds between two calls of `look`."""
        self.stopping = False
        """Set it when the ranks are being stopped. A newcomer then waits for their end."""
        self._ranks = list(ranks)
        self._prefix = prefix_of(run_id) if run_id else ""
        self._mine = Claim(os.urandom(8).hex(), socket.gethostname(), os.getpid(), pid_namespace(), interval)
        self._released: set[int] = set()

    def _key(self, rank: Rank) -> str:
        return self._prefix + claim_key(rank.number)

    def take(self, connection: Connection, cancelled: Callable[[], bool]) -> None:
        """Claim all ranks. It waits for signs of life where a rank may be running.

        Raises:
            CoxlessError: A rank runs elsewhere. Nothing is claimed then.
        """
        began, warned = time.monotonic(), False
        inquiries = [_Inquiry(rank.number, self._key(rank), self._mine) for rank in self._ranks]
        while not cancelled():
            crew = _crew(connection, self._prefix)
            verdicts = [inquiry.look(connection, crew) for inquiry in inquiries]
            if Availability.BUSY in verdicts:
                busy = inquiries[verdicts.index(Availability.BUSY)]
                raise CoxlessError(
                    f"rank {busy.rank} is running already, {busy.where}. No rank was started here. Give each launcher "
                    "ranks of its own (--first-rank or --node-rank), or stop the other one first"
                )
            if Availability.UNKNOWN not in verdicts:
                # In the order of the ranks, and no further than the first conflict: so one of two rivals gets all.
                if all(inquiry.take(connection) for inquiry in inquiries):
                    return
                self.release(connection)
            elif not warned and time.monotonic() - began > _SOON:
                warned, waited = True, inquiries[verdicts.index(Availability.UNKNOWN)]
                logger.warning(
                    "rank %d was running %s: waiting for a sign of life. Wait, or stop its earlier launcher",
                    waited.rank,
                    waited.where,
                )
            time.sleep(_POLL)

    def look(self, connection: Connection) -> None:
        """Answer newcomers, claim again what the store has lost, and set the finding of a rank that was taken."""
        for rank in self._ranks:
            if rank.taken_by or rank.number in self._released:
                continue
            text = connection.read(self._key(rank))
            claim = parse_claim(text)
            if claim is not None and claim.launcher != self._mine.launcher:
                rank.taken_by = claim.who
            elif rank.ended is Kind.GAVE_UP:
                connection.delete(self._key(rank))
                self._released.add(rank.number)
            elif claim is None or claim.asked:
                answer = self._mine._replace(answers=claim.answers + 1 if claim else 0, stopping=self.stopping)
                connection.compare_set(self._key(rank), text or "", str(answer))

    def release(self, connection: Connection) -> None:
        """Delete the claims that are still this launcher's."""
        for rank in self._ranks:
            claim = parse_claim(connection.read(self._key(rank)))
            if claim is not None and claim.launcher == self._mine.launcher:
                connection.delete(self._key(rank))


class _Inquiry:
    """A newcomer's search for signs of life of one rank."""

    def __init__(self, rank: int, key: str, mine: Claim) -> None:
        self.rank = rank
        self._key, self._mine = key, mine
        self._text: str | None = None
        self._signs = Signs()
        self._beat: str | None = None
        self._asked_at = self._beat_at = time.monotonic()

    @property
    def where(self) -> str:
        claim, note = self._signs.claim, self._signs.note
        if claim is not None or note is None:
            return f"under {(claim or Claim()).who}"
        return f"on host {printable(note.host[:255])} (process {note.pid})"

    def look(self, connection: Connection, crew: CrewView | None) -> Availability:
        now = time.monotonic()
        self._ask_launcher(connection, now)
        self._listen_to_process(crew, now)
        return verdict(self._signs._replace(unanswered=now - self._asked_at, silent=now - self._beat_at))

    def _ask_launcher(self, connection: Connection, now: float) -> None:
        self._text, before = connection.read(self._key), self._signs.claim
        claim = parse_claim(self._text)
        if claim is None or claim.launcher == self._mine.launcher:  # this launcher's: a reply was lost
            if before is not None:
                self._signs = Signs()
            return
        same = before is not None and before.launcher == claim.launcher
        answered = same and before is not None and before.answers != claim.answers
        if answered or not same:
            self._asked_at = now
        if not claim.asked:
            self._text = connection.compare_set(self._key, self._text or "", str(claim._replace(asked=True)))
            if parse_claim(self._text) != claim._replace(asked=True):
                self._text = str(claim)  # so that `take` fails
        here = bool(claim.kernel) and claim.kernel == self._mine.kernel
        dead = here and state_of(claim.pid) in ("", "Z")
        self._signs = self._signs._replace(claim=claim, answered=answered and not claim.stopping, dead=dead)

    def _listen_to_process(self, crew: CrewView | None, now: float) -> None:
        self._signs = self._signs._replace(note=None, evicted=False)
        if crew is None or (note := parse_as(ProcessNote, crew.read(keys.process_note(self.rank)))) is None:
            return
        member = parse_member(note.member)
        if (beat := crew.read(keys.heartbeat(member))) in (None, DEAD, LEFT):
            return
        beats = self._signs.beats
        if beat != self._beat:
            beats += self._beat is not None
            self._beat, self._beat_at = beat, now
        out = crew.members is not None and member not in crew.members
        eviction = crew.eviction_of(member) if out else None
        evicted = eviction is not None and note.first <= eviction.iteration
        self._signs = self._signs._replace(note=note, evicted=evicted, beats=beats)

    def take(self, connection: Connection) -> bool:
        return connection.compare_set(self._key, self._text or "", str(self._mine)) == str(self._mine)


def _crew(connection: Connection, prefix: str) -> CrewView | None:
    try:
        prefix = prefix or present_run(connection)
        return CrewView(connection, prefix) if prefix else None
    except CorruptStoreError:  # the ranks will say so
        return None
