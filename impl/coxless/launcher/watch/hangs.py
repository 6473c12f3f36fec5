"""Finds the processes that hang while the crew goes on without them. `why_hung` decides."""

from collections.abc import Iterable
from functools import cached_property
from typing import NamedTuple

from coxless.launcher.rank import Hang, Rank
from coxless.launcher.rank_process import state_of
from coxless.protocol import keys
from coxless.protocol.keys import without_run
from coxless.protocol.notes import HUNG, Eviction, ProcessNote, parse_as
from coxless.protocol.values import DEAD, LEFT, Member, parse_member, parse_members, parse_record
from coxless.stores.connection import Connection

AFTER_THE_END = 5.0
"""Seconds that a silent process gets to wake when its crew has ended."""
STALLED = 20.0
"""Seconds that a loop gets to wake after its `stall_timeout`; three heartbeat timeouts if that is longer."""


class Evidence(NamedTuple):
    """What is known of a member whose process lives. Times are seconds in which the store answered."""

    note: ProcessNote
    listed: bool
    """The register lists it."""
    eviction: Eviction | None = None
    """One that names it, and is not void."""
    quiet_then: int = 0
    """`note.quiet` when the eviction was first seen."""
    woke: bool = False
    """Its loop has called the crew since then."""
    beat: str | None = None
    """Its last heartbeat."""
    silent: float = 0.0
    """For how long that has been the same, while it was evicted or not listed."""
    ended_for: float = 0.0
    """For how long every member of the crew has been gone."""
    stopped: bool = False
    """By SIGSTOP or a debugger."""
    frozen: bool = False
    """By a signal, at the last look too. A machine that is continued may wake its launcher a moment earlier."""


def why_hung(seen: Evidence) -> str | None:
    """Why the process has to be ended, for people; None if it has to be left alone."""
    note = seen.note
    where = f", at {note.place}" if note.place else ""
    beats = seen.silent < 2 * note.heartbeat_interval + 1.0
    if seen.frozen and not seen.listed and seen.beat != LEFT:
        return "a signal has stopped it, and the crew goes on without it"
    if seen.beat == LEFT or (seen.stopped and seen.silent < note.timeout):
        return None
    if seen.eviction is not None and seen.eviction.cause == HUNG and note.quiet > 0 and not note.waits:
        # A note is as old as the last heartbeat. So it takes a newer one to know that the loop has not woken.
        confirmed = not seen.woke and (note.quiet > seen.quiet_then or not beats)
        if confirmed or (note.quiet >= note.timeout and not seen.listed):
            return f"the crew has evicted it, and its loop has not called the crew for {note.quiet} s{where}"
    if seen.listed or beats:
        return None
    if seen.silent >= min(note.timeout, note.loop_timeout or note.timeout):
        return f"the crew has gone on without it, and it has sent no heartbeat for {seen.silent:.0f} s{where}"
    if note.stalled and seen.silent >= max(STALLED, 3 * note.heartbeat_timeout):
        return f"the crew has gone on without it, and its loop has not woken since its stall_timeout{where}"
    if seen.ended_for >= AFTER_THE_END:
        return f"the crew has ended without it, and it sends no heartbeat{where}"
    return None


def updated(
    before: Evidence, note: ProcessNote, eviction: Eviction | None, beat: str | None, seconds: float
) -> Evidence:
    """The evidence after another look, `seconds` after the last one."""
    quiet_then, woke = before.quiet_then, before.woke or note.waits or note.quiet < before.note.quiet
    if eviction != before.eviction:
        quiet_then, woke = note.quiet, note.waits or note.quiet == 0
    # The crew deletes the heartbeat of a member that it has left behind. That is no sign of life.
    same = beat is None or beat == before.beat
    return before._replace(
        note=note,
        eviction=eviction,
        quiet_then=quiet_then,
        woke=woke,
        beat=beat or before.beat,
        silent=before.silent + seconds if same else 0.0,
    )


class CrewView:
    """One look at a crew. Each part is read once, when it is needed. Raises ConnectionBroken and CorruptStoreError."""

    def __init__(self, connection: Connection, prefix: str, before: CrewView | None = None) -> None:
        self._connection, self._prefix = connection, prefix
        text = self.read(keys.REGISTER)
        record = None if text is None else parse_record(text)
        self.iteration = record.iteration if record else 0
        self.epoch = record.epoch if record else ""
        self.moves = before is not None and before.iteration != self.iteration
        self.members: frozenset[Member] | None = None
        """None while the crew is founded, and if it has just moved on to another list."""
        if before is not None and before.epoch == self.epoch and before.members is not None:
            self.members = before.members
        elif self.iteration and (listed := self.read(keys.members(self.epoch))) is not None:
            self.members = frozenset(member for member, _ in parse_members(self.epoch, listed))

    def read(self, key: str) -> str | None:
        """Read a key of this crew."""
        return self._connection.read(self._prefix + key)

    def eviction_of(self, member: Member) -> Eviction | None:
        """The eviction of this member, unless it has taken part since."""
        eviction = parse_as(Eviction, self.read(keys.eviction(member.rank)))
        if eviction is None or eviction.member != str(member):
            return None
        return None if member in (self.members or ()) and self.iteration > eviction.iteration else eviction

    @cached_property
    def ended(self) -> bool:
        """Whether all members have left or are dead."""
        members = sorted(self.members or ())  # the reads must not depend on the hash seed: a simulation repeats them
        return all(self.read(keys.heartbeat(member)) in (LEFT, DEAD) for member in members)


class Hangs:
    """Gathers the evidence. While a crew moves on with all of these ranks, a look is one read."""

    def __init__(self, ranks: Iterable[Rank]) -> None:
        self._ranks = list(ranks)
        self._views: dict[str, CrewView] = {}
        self._evidence: dict[str, Evidence] = {}

    def look(self, connection: Connection, seconds: float) -> None:
        """Look at each rank that is a member, and set its findings. `seconds`: the time that counts since the last."""
        views: dict[str, CrewView] = {}
        evidence: dict[str, Evidence] = {}
        for rank in self._ranks:
            if (token := rank.token) is None:
                continue
            member = parse_member(without_run(token))
            prefix = token.removesuffix(str(member))
            if prefix not in views:
                views[prefix] = CrewView(connection, prefix, self._views.get(prefix))
            view = views[prefix]
            if rank.taken_by and _has_successor(view, member):
                rank.superseded = token
            if view.members is None:
                if token in self._evidence:
                    evidence[token] = self._evidence[token]
            elif seen := _gathered(view, member, self._evidence.get(token), seconds):
                evidence[token] = seen
                if reason := why_hung(seen):
                    rank.hang = Hang(token, seen.note.pid, reason)
        self._views, self._evidence = views, evidence


def _has_successor(view: CrewView, member: Member) -> bool:
    count = view.read(keys.incarnation(member.rank)) or ""
    return count.isdecimal() and len(count) < 20 and int(count) > member.number


def _gathered(view: CrewView, member: Member, before: Evidence | None, seconds: float) -> Evidence | None:
    """None for a member that is in good standing."""
    listed = member in (view.members or ())
    eviction = None if listed and view.moves else view.eviction_of(member)
    if listed and eviction is None:
        return None
    before = before or Evidence(ProcessNote(), listed)
    note = parse_as(ProcessNote, view.read(keys.process_note(member.rank)))
    if note is None or note.member != str(member):
        note = before.note
    if eviction is not None and note.first > eviction.iteration:
        eviction = None
    seen = updated(before, note, eviction, view.read(keys.heartbeat(member)), seconds)
    state = state_of(note.pid)
    return seen._replace(
        listed=listed,
        ended_for=before.ended_for + seconds if seen.silent and not listed and view.ended else 0.0,
        stopped=state in ("T", "t"),
        frozen=state == "T" and before.stopped,
    )
