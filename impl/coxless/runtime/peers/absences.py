"""Logs when the crew waits for a rank or drops one, and when the wait ends or the rank is back.

Every rank notices these events, and the lowest rank that is not missing itself logs them. All lines are warnings, since
Python prints no lower level for a script that has not configured logging.
"""

import logging
import math
import time
from collections.abc import Callable, Iterable

from coxless._internal.words import ranks_named, span
from coxless.protocol import RankState
from coxless.protocol.values import DEAD, LEFT, Member
from coxless.runtime.iteration import Iteration
from coxless.stores.outage import WARN_AFTER

logger = logging.getLogger(__name__)


def long_silence(interval: float, timeout: float) -> float:
    """Return after how many seconds without a heartbeat a rank is logged as missing.

    `interval` and `timeout` are those of the heartbeats. The result is at least two intervals, so that one late
    heartbeat is not logged.
    """
    return max(2 * interval, min(timeout / 3, WARN_AFTER))


class Absences:
    """Tracks the members that this rank sees missing, and logs them. It has no effect on the protocol."""

    def __init__(self, state: RankState, *, timeout: float) -> None:
        """Start with no member missing. `timeout` is the seconds without a heartbeat after which one is dropped."""
        self._state, self._timeout = state, timeout
        self.long_silence = math.inf
        """Seconds without a heartbeat after which the wait for a member is logged."""
        self.noun = "rank"
        """What the log calls a member."""
        self.is_quiet = False
        """Whether dead members and changes are left out, since a launcher logs them in the terms of the job."""
        self.on_wait: Callable[[], object] = bool
        """Called when a wait is logged. `decided` must then get the next iteration, which the fast path would skip."""
        self.cause_of_drop: Callable[[Member, int], str | None] = lambda member, iteration: None
        """Returns why a member was dropped at the end of an iteration, or None if it left voluntarily."""
        self._iteration = -1
        self._silence: dict[Member, float] = {}
        self._ended: dict[Member, float] = {}
        """Since when (time.monotonic()) a member is known to have left or died."""
        self._quiet: set[Member] = set()
        self._logged: dict[Member, float] = {}
        """The members whose wait is in the log, and when that wait began."""
        self._known: set[int] = set()

    @property
    def sees_a_silent_member(self) -> bool:
        """Whether this rank waits for a member that has sent no heartbeat for `long_silence` seconds."""
        self._follow_iteration()
        return any(seconds >= self.long_silence for seconds in self._silence.values())

    def observe(self, member: Member, heartbeat: str | None, silence: float) -> None:
        """Record a member's heartbeat, unchanged for `silence` seconds, and warn once if the wait for it gets long."""
        self._follow_iteration()
        now = time.monotonic()
        if heartbeat in (DEAD, LEFT):
            waited = now - self._ended.setdefault(member, now)
            if waited >= self.long_silence and self._has_to_log(member) and self._too_few_without(self._ended):
                self._log_wait(self._ended, waited, "ended or left")
            return
        self._silence[member] = silence
        if silence >= self.long_silence and self._has_to_log(member):
            # The ranks of a lost machine share a line. Their heartbeats were first read at nearly the same time.
            silent = [each for each, seconds in self._silence.items() if seconds >= 0.9 * self.long_silence]
            self._log_wait(silent, silence, f"no heartbeat for {span(silence, fine=True)}")

    def announces_quiet_loop(self, member: Member, waited: float) -> bool:
        """Record that a member sends heartbeats but its training loop has kept this rank waiting for `waited` seconds.

        Returns True if the caller should log a warning: only once for each wait, and only on the lowest rank that is
        not missing itself.
        """
        self._follow_iteration()
        self._quiet.add(member)
        if member in self._logged or not self._is_first():
            return False
        self._open([member], waited)
        return True

    def decided(self, iteration: Iteration, *, first: bool, pause: float = 0.0) -> None:
        """Log which ranks were dropped or are back in a newly agreed iteration, and which logged waits have ended.

        Args:
            iteration: The iteration that this rank has just reached.
            first: Whether this is the lowest rank that also took part in the iteration before. Only that rank logs who
                was dropped or is back.
            pause: How long (s) this rank has made no progress before it.
        """
        waits, self._logged = self._logged, {}
        named = self._log_changes(iteration, pause) if first and not self.is_quiet else set()
        self._known.update(member.rank for member in iteration.joined)
        if over := {member.rank: since for member, since in waits.items() if member.rank not in named}:
            waited = span(time.monotonic() - min(over.values()), fine=True)
            ranks = ranks_named(sorted(over), self.noun)
            logger.warning("the wait for %s is over after %s. %s", ranks, waited, self._crew(iteration))

    def founding_waits(self, absent: list[int], waited: float, join_timeout: float) -> None:
        """Log that the job's first iteration is still waiting for the `absent` ranks."""
        self._open([Member(rank, 0, "") for rank in absent], waited)
        logger.warning(
            "founding has waited %.0f s for %ss %s: they were not started, or have not come to their first "
            "iteration. It goes on without them after %g s",
            *(waited, self.noun, absent[:20], join_timeout),
        )

    def _follow_iteration(self) -> None:
        if self._iteration != self._state.record.iteration:
            self._iteration = self._state.record.iteration
            self._silence, self._ended, self._quiet = {}, {}, set()

    def _has_to_log(self, member: Member) -> bool:
        return member not in self._logged and not self.is_quiet and self._is_first()

    def _is_first(self) -> bool:
        """Return whether this rank is the one to log missing ranks, which it is if all lower ranks are missing.

        A rank that is still joining does so only if all current members are missing.
        """
        state = self._state
        for member, _ in state.members or ():
            if member == state.me:
                break
            is_late = member in self._quiet or self._silence.get(member, 0.0) >= self.long_silence
            if not (is_late or member in self._ended or any(each.replaces(member) for each in state.seen)):
                return False
        return True

    def _too_few_without(self, missing: Iterable[Member]) -> bool:
        state = self._state
        others = {member for member, _ in state.members or ()}.difference(missing).union(state.seen)
        return len({member.rank for member in others}) < state.min_ranks

    def _open(self, members: Iterable[Member], waited: float) -> None:
        self._logged |= dict.fromkeys(members, time.monotonic() - waited)
        self.on_wait()

    def _log_wait(self, missing: Iterable[Member], waited: float, why: str) -> None:
        members = sorted(each for each in missing if each not in self._logged)
        self._open(members, waited)
        them = "it" if len(members) == 1 else "them"
        outlook = f"The crew goes on without {them} after {self._timeout:g} s (heartbeat_timeout)"
        if self._too_few_without([*self._logged, *self._ended]):
            outlook = f"The crew cannot go on without {them}: min_ranks is {self._state.min_ranks}"
        ranks = ranks_named([member.rank for member in members], self.noun)
        logger.warning("waiting for %s in iteration %d: %s. %s", ranks, self._iteration, why, outlook)

    def _log_changes(self, iteration: Iteration, pause: float) -> set[int]:
        """Log who was dropped and who is back, in one line for each cause. Returns the ranks that were named."""
        joined, left = ({member.rank for member in members} for members in (iteration.joined, iteration.left))
        news: dict[str, list[int]] = {}
        for member in iteration.left:
            if member.rank not in joined:
                cause = self.cause_of_drop(member, iteration.number - 1)
                if cause is None and self.noun != "rank":  # a host also leaves when it has lost a rank
                    cause = "one of its ranks has ended"
                if cause is not None:
                    news.setdefault(f"dropped: {cause}", []).append(member.rank)
        for rank, number, _ in iteration.joined:
            if number > 1 or rank in self._known:
                news.setdefault("back after a restart" if rank in left else "back", []).append(rank)
        for what, ranks in news.items():
            verb = "is" if len(ranks) == 1 else "are"
            cost = f". The pause was {span(pause, fine=True)}" * what.startswith("dropped")
            logger.warning("%s %s %s. %s%s", ranks_named(ranks, self.noun), verb, what, self._crew(iteration), cost)
        return {rank for ranks in news.values() for rank in ranks}

    def _crew(self, iteration: Iteration) -> str:
        ranks = [member.rank for member in iteration.participants]
        return f"Iteration {iteration.number} has {ranks_named(ranks, self.noun)}"
