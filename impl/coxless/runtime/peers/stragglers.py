"""Detects stragglers: slow ranks for which the others wait in every iteration. It does no I/O and reads no clock."""

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

from coxless.metrics.pace import Step
from coxless.protocol.notes import ProcessNote
from coxless.protocol.values import Member

MUCH = 0.2
"""A rank is a straggler when the others wait for it for more than this fraction of each step."""
SPELL = 18.0
"""How long (s) a rank has to see long waits (a spell) before it reads all notes. A straggler is logged after two
spells."""
SAMPLES = 3
"""The fewest measurements in a spell, each over different iterations. One long evaluation is in only one of them."""
REST = 600.0
"""For how long (s) a rank does not read the notes again for a wait that it has looked into, unless the wait grows."""


class Straggler(NamedTuple):
    """A rank for which the others wait. Durations are in seconds."""

    member: Member
    host: str
    waited: float
    """For how long the others wait for it in each iteration: their median."""
    step: float
    """How long an iteration takes."""


def stragglers(members: Sequence[Member], notes: Mapping[int, ProcessNote]) -> list[Straggler]:
    """Return the slow members that the others wait for, slowest first.

    `notes` holds the step time and waiting time that each rank has published. A straggler is a member that waits much
    less than most others. The list is empty unless every member has published its times.
    """
    known = [(note, m) for m in members if (note := notes.get(m.rank)) and note.member == str(m) and note.step > 0]
    if len(known) < max(2, len(members)):
        return []
    known.sort(key=lambda each: each[0].waited)
    usual = median(note.waited for note, _ in known[1:])
    step = median(note.step for note, _ in known)
    # The notes are of different iterations, so a wait can exceed the median step.
    late = [Straggler(member, note.host, min(usual - note.waited, step), step) for note, member in known]
    return [each for each in late if each.waited > MUCH * step]


class StragglerWatch:
    """Decides when this rank reads all ranks' step times from the store to find slow ranks, and which it logs.

    Only the first and the last participant read them (two, in case one is on the slow host), and only while they spend
    much of each step waiting. So a job without long waits costs the store nothing, and one with slow collectives costs
    a round of reads every ten minutes.
    """

    def __init__(self) -> None:
        self._since, self._samples = math.inf, 0
        """When the present spell began, and how many measurements it has."""
        self._waited = 0.0
        """The least that this rank has waited (s) in the spell."""
        self._waited_at = -math.inf
        """When this rank last waited much."""
        self._explained = (0.0, -math.inf)
        """A wait (s) that has been looked into, and the time until which it causes no new read of the notes."""
        self._suspects: set[Member] = set()
        self._named: dict[Member, float] = {}

    def wants_notes(self, me: Member, members: Sequence[Member], step: Step, now: float) -> bool:
        """Record this rank's latest step and waiting time, and return whether it should now look for slow ranks.

        It should if it is the first or last of `members`, and has spent much of each step waiting for a while. The
        caller then reads the step times that all ranks publish in the store.
        """
        much = step.waited > MUCH * step.taken
        if much:
            if now - self._waited_at > REST + step.taken:
                self._named = {}  # whoever is slow now had recovered
            self._waited_at = now
        explained, until = self._explained
        news = much and (now >= until or step.waited - explained > MUCH * step.taken)
        if not news or len(members) < 2 or me not in (members[0], members[-1]):
            self._since, self._samples, self._suspects = math.inf, 0, set()
            if not much:
                self._explained = (0.0, -math.inf)
            return False
        self._waited = min(self._waited, step.waited) if self._samples else step.waited
        self._since, self._samples = min(self._since, now), self._samples + 1
        return self._samples >= SAMPLES and now - self._since >= SPELL

    def to_name(
        self, me: Member, members: Sequence[Member], notes: Mapping[int, ProcessNote], now: float
    ) -> list[Straggler]:
        """Look for slow ranks in `notes`, the step times that the ranks have published, and return those to log now.

        A rank is returned only if two calls in a row find it slow. It is then remembered, and returned again only if
        the wait for it doubles. Of the two ranks that look (the first and last of `members`), one gets an empty list,
        to avoid duplicate warnings.
        """
        found = stragglers(members, notes)
        persistent = [each for each in found if each.member in self._suspects]
        self._since, self._samples = now, 0
        if self._suspects or not found:
            # Where the suspects take turns it is worth another look soon: one of them may stay.
            self._explained = (self._waited, now + (SPELL if found and not persistent else REST))
        self._suspects = set() if self._suspects else {each.member for each in found}
        first = notes.get(members[0].rank)
        first_watches = first is not None and first.waited > MUCH * first.step
        if me != members[0 if first_watches and all(each.member != members[0] for each in found) else -1]:
            return []  # the other watcher names them
        new = [each for each in persistent if each.waited >= 2 * self._named.get(each.member, 0.0)]
        self._named = {m: waited for m, waited in self._named.items() if m in members}
        self._named |= {each.member: each.waited for each in new}
        return new
