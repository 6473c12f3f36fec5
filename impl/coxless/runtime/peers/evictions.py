"""Eviction: the ranks stop waiting for a member that still sends heartbeats, because it hangs or has withdrawn.

The protocol treats an evicted member like a dead one. A rank that holds the model state is evicted only by another that
does, and the evicting rank is in the next membership list. So an eviction never removes the last copy.
"""

import logging
import math
from typing import NamedTuple

from coxless.events import happened
from coxless.protocol import RankState, keys
from coxless.protocol.notes import HUNG, Eviction, ProcessNote, encode_note, parse_as
from coxless.protocol.text import printable
from coxless.protocol.values import Member, epoch_start
from coxless.runtime.peers.absences import Absences
from coxless.stores.connection import Connection
from coxless.stores.outage import WARN_AFTER as WARN_AFTER

logger = logging.getLogger(__name__)

_LONGEST_GAP = 3.0
"""The most time (s) that counts between two checks. In a longer gap this process was stopped, or the store was away."""


class EvictionPolicy(NamedTuple):
    """How often to check a late member, and when to warn of it or evict it, in seconds. By default it only warns."""

    look_every: float = WARN_AFTER / 2
    warn_after: float = WARN_AFTER
    hung_after: float = math.inf


def may_evict(state: RankState) -> bool:
    """Return whether this rank may drop a member that is still alive, without risking the last copy of the model.

    This rank must take part in the present iteration, and must have the model state itself, unless no rank had that
    state when the iteration began.
    """
    began_now = epoch_start(state.record.epoch) == state.record.iteration
    nobody_holds = began_now and not any(holds for _, holds in state.listed)
    return state.is_member and (state.flag != "j" or nobody_holds)


def is_hung(note: ProcessNote, waited: float, limit: float) -> bool:
    """Return whether another rank's training loop has not called the crew for `limit` seconds while this rank waited.

    `note` is the status that the other rank has published, and `waited` is how long (s) this rank has waited for it. A
    rank that is itself waiting for the others is not hung.
    """
    return not note.waits and min(waited, note.quiet) >= limit


class Evictions:
    """Finds live ranks that the crew should stop waiting for: those that hang, or have asked to be left out.

    It reads the status that ranks publish in the store, while this rank waits in a collective or at a barrier.
    """

    def __init__(self, connection: Connection, state: RankState, absences: Absences) -> None:
        self._connection, self._state, self._absences = connection, state, absences
        self.policy = EvictionPolicy()
        self.quiet: dict[Member, int] = {}
        """For each member that this rank waits for and may evict, how long (s) its loop has not called the crew."""
        self._iteration = -1
        self._waited = self._asked_at = 0.0
        self._looked: dict[Member, float] = {}
        self._warned: dict[Member, float] = {}
        self._marks: dict[Member, Eviction] = {}
        self._told: dict[int, tuple[str, int]] = {}
        self._busy: set[Member] = set()
        self._final: dict[int, tuple[Member, int, Eviction | None]] = {}

    def evicts(self, member: Member, now: float) -> bool:
        """Evict a live member if its training loop hangs, and return whether the iteration may go on without it.

        The result is also True if another rank has evicted the member, or if the member has asked to be left out. If
        this rank is still joining, or lacks the model state that another rank has, it evicts nobody and gets False.
        Raises ConnectionBroken.
        """
        allowed = may_evict(self._state)
        mark = self.mark_of(member, now, may_write=allowed)
        if mark is None or not allowed:
            return False
        self.tell(member, mark)
        return True

    def tell(self, member: Member, mark: Eviction) -> None:
        """Log that the member was evicted (dropped while still alive), once for each eviction record, `mark`.

        The level is INFO where the log of membership changes has a warning already.
        """
        if self._told.get(member.rank) != mark[:2]:
            self._told[member.rank] = mark[:2]
            happened(
                "evicted",
                logger,
                logging.WARNING if self._absences.is_quiet else logging.INFO,
                "%s %d is evicted: %s",
                *(self._absences.noun, member.rank, printable(mark.reason)),
                rank=self._state.rank,
                suspect=member.rank,
                cause=printable(mark.cause),
            )

    def mark_of(self, member: Member, now: float, *, may_write: bool = False) -> Eviction | None:
        """Return the store's record that evicts the member (drops it while alive) from this iteration, or None.

        With `may_write`, this call writes such a record if the member's training loop hangs. Store reads are
        rate-limited, using the time `now`. Raises ConnectionBroken.
        """
        self._count(now)
        if member in self._marks or self._waited - self._looked.get(member, 0.0) < self.policy.look_every:
            return self._marks.get(member)
        self._looked[member] = self._waited
        mark = parse_as(Eviction, self._connection.read(keys.eviction(member.rank)))
        if mark is None or mark[:2] != (str(member), self._iteration):
            mark = self._look_at_the_loop(member, may_write)
        if mark is not None:
            self._marks[member] = mark
            self.quiet.pop(member, None)
        return mark

    def mark_at(self, member: Member, barrier: int) -> Eviction | None:
        """Return the record that evicted the member at the end of iteration `barrier`, which is over, or None.

        Only the first call for a member asks the store, and may raise ConnectionBroken.
        """
        if self._final.get(member.rank, ())[:2] != (member, barrier):
            mark = parse_as(Eviction, self._connection.read(keys.eviction(member.rank)))
            self._final[member.rank] = (member, barrier, mark if mark and mark[:2] == (str(member), barrier) else None)
        return self._final[member.rank][2]

    @property
    def sees_a_busy_loop(self) -> bool:
        """Whether a member that this rank waits for was last seen in its own code, and not in a call of the crew."""
        return bool(self._busy) and self._iteration == self._state.record.iteration

    def has_marked(self, member: Member) -> bool:
        """Return whether this rank already knows that the member is evicted, without asking the store."""
        return member in self._marks

    def _count(self, now: float) -> None:
        if self._iteration != self._state.record.iteration:
            self._iteration, self._waited, self._asked_at = self._state.record.iteration, 0.0, now
            self.quiet, self._looked, self._warned, self._marks, self._busy = {}, {}, {}, {}, set()
        self._waited += min(now - self._asked_at, _LONGEST_GAP)
        self._asked_at = now

    def _look_at_the_loop(self, member: Member, may_write: bool) -> Eviction | None:
        note = parse_as(ProcessNote, self._connection.read(keys.process_note(member.rank)))
        if note is None or note.member != str(member):
            return None
        self.quiet[member] = note.quiet if may_write and not note.waits else 0
        (self._busy.add if note.quiet and not note.waits else self._busy.discard)(member)
        told = f"its loop on host {note.host} has not called the crew for {note.quiet} s"
        told += f", and is at {note.place}" if note.place else ""
        if may_write and is_hung(note, self._waited, self.policy.hung_after):
            mark = Eviction(str(member), self._iteration, HUNG, f"{told}. If that is no hang, raise `timeout`")
            self._connection.set(keys.eviction(member.rank), encode_note(mark))
            self._connection.ping()
            return mark
        if not (self._state.is_member and is_hung(note, self._waited, self.policy.warn_after)):
            return None
        announces = self._absences.announces_quiet_loop(member, self._waited)
        if announces or is_hung(note, self._waited, self._warned.get(member, 0.0)):
            self._warned[member] = 2 * self._waited
            happened(
                "waiting",
                logger,
                logging.WARNING if announces else logging.INFO,
                "waiting for %s %d: %s",
                *(self._absences.noun, member.rank, printable(told)),
                rank=self._state.rank,
                suspect=member.rank,
                seconds=note.quiet,
            )
        return None
