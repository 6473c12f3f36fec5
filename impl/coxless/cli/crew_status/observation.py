"""What several looks say together, by the clock of whoever looks. Clocks of two hosts are never compared."""

from collections.abc import Mapping
from dataclasses import dataclass

from coxless.cli.crew_status.look import Look
from coxless.launcher.placement.nodes import BEAT, Launcher
from coxless.protocol.values import Member

WINDOW = 10.0
"""The rate of the iterations is that of so many seconds."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The last look, and since when things are as it found them. Times are in seconds on time.monotonic()."""

    look: Look
    at: float
    began: float
    """When the first look was."""
    beats: Mapping[Member, tuple[str, float]]
    """The last value of each heartbeat, and when it was first seen."""
    waited_since: float
    """When the present iteration was first seen."""
    arrived: Mapping[Member, float]
    """When each signature at the present barrier was first seen."""
    passed: tuple[tuple[float, int], ...]
    """Times and iterations of the last seconds, the oldest first."""
    spare_beats: Mapping[Launcher, float]
    """When the last beat of each spare was first seen."""

    @property
    def spares(self) -> dict[Launcher, float]:
        """The same, without those that have fallen silent."""
        return {each: at for each, at in self.spare_beats.items() if self.at - at < 4 * BEAT + each.nodes / 50}

    @property
    def seconds(self) -> float:
        """For how long somebody has looked."""
        return self.at - self.began

    @property
    def waited(self) -> float:
        """For how long the crew has been in the present iteration."""
        return self.at - self.waited_since

    @property
    def rate(self) -> float | None:
        """Iterations per second; None before the second look."""
        (since, first), (until, last) = self.passed[0], self.passed[-1]
        return None if until <= since else (last - first) / (until - since)

    def has_beaten(self, member: Member) -> bool:
        """Whether a heartbeat came while somebody looked."""
        return member in self.beats and self.beats[member][1] > self.began


def observe(before: Observation | None, look: Look, at: float) -> Observation:
    """Add a look to what was seen before. Another run, or a crew that begins anew, begins a new observation."""
    k = look.record.iteration if look.record is not None else -1
    if before is None or before.look.run != look.run or k < before.passed[-1][1]:
        before = Observation(look, at, at, {}, at, {}, (), {})
    beats = {
        member: seen if (seen := before.beats.get(member)) is not None and seen[0] == beat else (beat, at)
        for member, beat in look.heartbeats.items()
    }
    moved = not before.passed or k != before.passed[-1][1]
    known = {} if moved else before.arrived
    return Observation(
        look,
        at,
        before.began,
        beats,
        at if moved else before.waited_since,
        {signature.member: known.get(signature.member, at) for signature in look.signatures},
        (*(each for each in before.passed if at - each[0] <= WINDOW), (at, k)),
        {each: before.spare_beats.get(each, at) for each in look.spares},
    )
