"""Lets a timer that began in the set-up go on from its saved time. Restored meters and logs have its earlier values."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from coxless._internal.introspection import timers
from coxless._internal.introspection.timers import WALL, Place, seconds_of
from coxless._internal.introspection.variables.carrier import Carrier
from coxless.savepoints.client import Client
from coxless.tracking.parts.part import Draft, LoopStart, Part, Resume


class _Timer(NamedTuple):
    clock: str
    fresh: Any
    """The reading that the set-up of this process has taken."""


_shifted: dict[float, _Timer] = {}
"""By the seconds of each reading that a resume has put back, so that a later training knows it again."""


class Timers(Part):
    """A value counts as a timer if a clock has shown it during the set-up, both then and now.

    In a restart it includes the pause. In a new launch it does not, and a time limit begins anew.
    """

    def __init__(self, client: Client, warn: Callable[..., None]) -> None:
        self._client, self._warn = client, warn
        self._carrier: Carrier | None = None
        self._owners: set[int] = set()
        self._timers: dict[str, _Timer] = {}

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Find the readings, before any variable is restored."""
        if loop.depth:
            return
        self._carrier, baseline = loop.carrier, loop.carrier.baseline
        self._owners = {owner for owner, each in timers.attributes(baseline, baseline.watched) if self._timer(each)}
        self._timers = {each.path: timer for each in self._places() if (timer := self._timer(each))}

    def _timer(self, place: Place) -> _Timer | None:
        if (seconds := seconds_of(place.value)) in _shifted:
            return _shifted[seconds]
        clock = timers.clock_of(place.value, self._client.began)
        return None if clock is None else _Timer(clock, place.value)

    def _places(self) -> Iterator[Place]:
        assert self._carrier is not None
        yield from timers.variables()
        yield from (each for _, each in timers.attributes(self._carrier.baseline, self._owners))

    def save(self, draft: Draft) -> None:
        """Add the age of each reading. The monotonic clock of another machine has another origin."""
        now, ages = timers.read_clocks(), {}
        for place in self._places() if self._timers else ():
            timer, seconds = self._timers.get(place.path), seconds_of(place.value)
            if timer and seconds is not None and (found := self._timer(place)) and found.clock == timer.clock:
                ages[place.path] = now[timer.clock] - seconds, seconds_of(timer.fresh)
        if ages:
            draft.own["timers"] = {"ages": ages, "saved at": now[WALL]}

    def settle(self, resume: Resume) -> None:
        """Give each reading its age again."""
        if (saved := resume.own.get("timers")) is None or self._carrier is None:
            return
        places = [each for each in self._places() if each.path in self._timers and each.path in saved["ages"]]
        is_new_launch, now = self._client.is_new_launch, timers.read_clocks()
        pause = 0.0 if is_new_launch else max(now[WALL] - saved["saved at"], 0.0)
        code = timers.sources(self._carrier.baseline, self._owners) if is_new_launch and places else []
        for place in places:
            timer, (age, first) = self._timers[place.path], saved["ages"][place.path]
            if (fresh := seconds_of(timer.fresh)) is None or fresh == first:  # a constant after all
                continue
            if timers.is_compared((each.name for each in places if self._timers[each.path] == timer), code):
                place.assign(timer.fresh)  # or the job would stop at once, in each launch
                if not self._client.rank:
                    self._warn(
                        "The timer `%s` begins anew in this launch, since it is compared with a limit.", place.name
                    )
            else:
                place.assign(reading := timers.shifted(timer.fresh, now[timer.clock] - age - pause - fresh))
                _shifted[seconds_of(reading) or fresh] = timer
