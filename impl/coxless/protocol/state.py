"""One rank's protocol state (`RankState`), the protocol's phases, and an agreed iteration (`Decision`)."""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from coxless.protocol import keys
from coxless.protocol.values import NO_EPOCH, Flag, Listed, Member, Record, Signature, parse_signatures


class Phase(Enum):
    """The part of the agreement protocol that a rank runs next. DECIDED means that it has agreed on an iteration.

    Each other phase is implemented by one generator function, in the module named beside it.
    """

    DECIDED = auto()
    TAKE_INCARNATION = auto()  # joining
    CREATE_REGISTER = auto()  # joining
    JOIN = auto()  # joining
    SIGN_AS_JOINER = auto()  # joining
    ARRIVE = auto()  # barrier
    AWAIT_FULL = auto()  # barrier
    PROPOSE_SAME_EPOCH = auto()  # barrier
    SIGN = auto()  # barrier
    READ_REGISTER = auto()  # barrier
    CLOSE = auto()  # closing
    LEARN = auto()  # learning
    RECOVER = auto()  # recovery


NOBODY = Member(-1, 0, "")
NOTHING = Record("", -1, NO_EPOCH, committed=False, attention=False, winner=None)


class Decision(NamedTuple):
    """The outcome of one agreement: the decided iteration, its membership list, and this process's own identity."""

    record: Record
    members: tuple[Listed, ...]
    """The list of the record's epoch. `me` is in it."""
    me: Member


class EpochText(NamedTuple):
    """Cached strings for writing and recognizing proposals of the next iteration while the members stay the same.

    With them, an iteration without faults needs little string formatting and no parsing.
    """

    epoch: str
    before: str
    """The text of a record up to the iteration."""
    after: str
    """The text from the iteration to the winner, in a committed record without attention."""
    me: str
    members: dict[str, Member]


@dataclass(slots=True)
class RankState:
    """One rank's mutable state in the agreement protocol: its identity, the last agreed iteration, and its vote.

    Only one protocol call at a time may use it. The caller chooses `rank`, `world_size` and `min_ranks` (the fewest
    ranks with which the job may go on).
    """

    rank: int
    world_size: int
    min_ranks: int
    nonce: str
    """Random, chosen by the driver. Together with the incarnation number it makes the member unique."""
    generation: str
    """Random, chosen by the driver. Used only when this rank creates the register."""

    me: Member = NOBODY
    record: Record = NOTHING
    """The latest record accepted, with attention as last read."""
    members: tuple[Listed, ...] | None = None
    """The list of record.epoch; None until it is read."""
    is_member: bool = False
    """This rank takes part in record.iteration (a member). Otherwise it wants to (a joiner)."""

    # at the barrier of record.iteration
    flag: Flag = "j"
    signed: bool = False
    full: bool = False
    """The barrier is known to be full: every member has arrived."""
    written: dict[str, tuple[Listed, ...]] = field(default_factory=dict)
    """The lists that this rank has proposed at this barrier, by epoch."""

    arrived: tuple[str, tuple[Signature, ...]] = ("", ())
    """The text of the barrier's `arrived` key as last read, and the signatures parsed from it."""

    news: Record = NOTHING
    """A newer record than `record`, which this rank is learning."""
    deletions: list[str] = field(default_factory=list)
    """Keys to delete, by exact name, in the background. The driver takes them from here."""
    known_text: tuple[Record, str] = (NOTHING, "")
    """A record, and its text as the store has it."""
    known_epoch: EpochText | None = None
    missing: tuple[Member, ...] = ()
    """Members that were missing when this rank last read who is at the barrier. Only error messages use it."""
    seen: tuple[Member, ...] = ()
    """The members that were at the barrier at that read. They decide which ranks monitor the missing ones, whether
    founding still misses a rank, and whether all others have left this rank alone."""
    renewing: bool = False
    """This joiner has asked for a new incarnation number without getting the reply, so the counter may include it."""

    @property
    def listed(self) -> tuple[Listed, ...]:
        """The current membership list. Raises AssertionError if it has not been read from the store yet."""
        if self.members is None:
            raise AssertionError(f"the list of epoch {self.record.epoch} was not read yet")
        return self.members

    def record_text(self) -> str:
        """Return this rank's record of the last agreed iteration, serialized as in the store (cached if possible)."""
        record, text = self.known_text
        return text if record is self.record else str(self.record)

    def epoch_text(self) -> EpochText:
        """Return the constant strings from which a proposal of the next iteration with unchanged members is formatted.

        They are built and cached once for each membership list.
        """
        epoch = self.known_epoch
        if epoch is None or epoch.epoch != self.record.epoch:
            generation, name = self.record.generation, self.record.epoch
            members = {str(member): member for member, _ in self.listed}
            self.known_epoch = epoch = EpochText(name, f"c1 {generation} ", f" {name} 1 0 ", str(self.me), members)
        return epoch

    def signatures_in(self, text: str) -> tuple[Signature, ...]:
        """Parse the list of votes that the ranks have appended to a store key at this barrier, and cache the result.

        Only the text added since the last call is parsed: hundreds of starting ranks poll this key, and parsing all of
        it each time would stall the start. Raises CorruptStoreError if the text is invalid.
        """
        known, signatures = self.arrived
        if not text.startswith(known):  # a late deletion removed it, or the store lost its data
            known, signatures = "", ()
        if text != known:
            signatures += parse_signatures(self.record.iteration, text[len(known) :])
            self.arrived = (text, signatures)
        return signatures

    def start_barrier(self, record: Record, members: tuple[Listed, ...] | None, *, member: bool) -> None:
        """Move this rank to the iteration of `record`, and reset its vote and its progress at the barrier.

        `member` says whether the rank takes part in that iteration, or still has to join.
        """
        self.record, self.members, self.is_member = record, members, member
        self.flag = "j"
        self.signed = self.full = False
        if self.written:
            self.written = {}
        self.arrived = ("", ())
        self.news = NOTHING
        self.missing = self.seen = ()

    def decide(self, record: Record, members: tuple[Listed, ...], text: str | None = None) -> Phase:
        """Accept a decided iteration in which this rank takes part, queue old keys for deletion, and return DECIDED.

        Args:
            record: The decision.
            members: Its membership list.
            text: The decision as the store has it, if that is at hand.
        """
        before, self.renewing = self.record, False
        if text is not None:
            self.known_text = (record, text)
        if record.winner == self.me:
            # The winner of k+1 cleans the barrier of k-1: nobody is left there, since every member of k has passed it.
            if before.iteration >= 1:
                self.deletions += keys.barrier(before.iteration - 1)
            if record.epoch != before.epoch and before.epoch != NO_EPOCH:
                self.deletions.append(keys.members(before.epoch))
        if self.written:
            self._delete_vain_lists(record)
        self.start_barrier(record, members, member=True)
        return Phase.DECIDED

    def leave_behind(self, record: Record, members: tuple[Listed, ...] | None) -> Phase:
        """Prepare this rank to rejoin after the others have agreed on an iteration without it, and return `Phase.JOIN`.

        `record` is that decision, and `members` its membership list, or None if that has not been read. Old store keys
        that this rank may have written after the others' cleanup are queued for deletion.
        """
        k = self.record.iteration
        if record.iteration > k:
            if k >= 1:
                self.deletions += keys.barrier(k - 1)
            if record.iteration >= k + 2:  # else the winner of k+2 deletes them
                self.deletions += keys.barrier(k)
                # Perhaps it was this rank that replaced that list, and the reply was lost.
                if k >= 1 and record.epoch != self.record.epoch:
                    self.deletions.append(keys.members(self.record.epoch))
            self._delete_vain_lists(record)
        elif record.epoch != self.record.epoch and self.record.epoch in self.written:
            # This rank has restored that list after a store loss, but k was decided again with other members.
            self.deletions.append(keys.members(self.record.epoch))
        self.start_barrier(record, members, member=False)
        return Phase.JOIN

    def _delete_vain_lists(self, record: Record) -> None:
        # Delete losing proposals' lists only after the register has passed k. Before that, another rank may be about to
        # propose the same list.
        self.deletions += [keys.members(epoch) for epoch in self.written if epoch != record.epoch]
