"""Lets the script's timers go on from their saved time, and gives each new launch its own time limit.

A timer whose limit ends the training begins anew in each launch, and so does its stop flag. A restart after a fault
keeps both, so a fault gives the job no extra time. In these doubtful cases the saved value stays, and the log suggests
`--reset`:

- the limit ends nothing, as with a warm-up or a periodic save;
- the loop sets the timer again, or two instances of one class have it;
- something else can set the flag too, or the flag alone does not end the loop;
- the value is a sum of times, which may be the budget of the whole training.
"""

import ast
import shlex
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from torch import Tensor

from coxless.protocol.text import printable
from coxless.runtime.config import Settings
from coxless.savepoints._internal import clocks
from coxless.savepoints._internal.clocks import WALL, seconds_of
from coxless.savepoints._internal.plain import plain
from coxless.savepoints.inferred_state.parts.scope import Scope
from coxless.savepoints.inferred_state.script import places, timers
from coxless.savepoints.inferred_state.script.bindings import Bindings, Symbol
from coxless.savepoints.inferred_state.script.places import Place
from coxless.savepoints.inferred_state.script.time_limits import TimeLimits
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume

_YEAR = 366 * 24 * 3600
"""No deadline lies further ahead."""
_FLAG_IS_RENEWED = "`%s` is %s again, since a time limit has set it."
_FLAG_STAYS = "`%s` keeps its saved value. If it only says that the last launch ran out of time, add --reset %s."
_TIMER_STAYS = "The timer `%s` goes on from its saved time. If it limits the time of each launch, add --reset %s."


class _Timer(NamedTuple):
    clock: str
    fresh: Any
    """The reading that the set-up of this process has taken."""


_shifted: dict[float, _Timer] = {}
"""By the seconds of each reading that a resume has put back, so that a later training knows it again."""


class _Source:
    """Asks `TimeLimits` about the places of a running script."""

    def __init__(self, trees: list[ast.AST], readings: list[Place], others: list[Place]) -> None:
        self.trees, self._bindings, self._times = trees, Bindings(trees), [*readings, *others]
        self._limits = TimeLimits(self._bindings, set(map(self._symbol, readings)))

    def _symbol(self, place: Place) -> Symbol:
        return self._bindings.symbol_at(place.name, place.home)

    def holds_instant(self, place: Place) -> bool:
        return self._limits.holds_instant(self._symbol(place))

    def is_limited(self, place: Place) -> bool:
        """The source does not tell two instances of one class apart."""
        symbol = self._symbol(place)
        is_alone = all(each.value == place.value for each in self._times if self._symbol(each) == symbol)
        return is_alone and self._limits.is_limited(symbol)

    def is_stop_flag(self, place: Place, fresh: Any, renewed: list[Place]) -> bool:
        initial = fresh.item() if type(fresh) is Tensor else fresh
        return self._limits.is_stop_flag(self._symbol(place), initial, set(map(self._symbol, renewed)))


class Timers(Part):
    """Finds the readings of a clock and the deadlines among the script's values. Each needs two signs to count.

    A reading of the set-up has lain within the set-up's time both then and now. Any other value has to lie within the
    job's time, and the source has to assign it from a clock.
    """

    def __init__(self, client: Client, scope: Scope, warn: Callable[..., None]) -> None:
        self._client, self._scope = client, scope
        self._warn: Callable[..., None] = (lambda *_: None) if client.rank else warn
        self._owners: set[int] = set()
        self._timers: dict[str, _Timer] = {}
        self._ahead: set[str] = set()
        """The paths of the set-up's values that could be deadlines."""
        self._since = client.began

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Find the readings, before any variable is restored."""
        if loop.depth:
            return
        now = clocks.read_clocks().values()
        found = [(each, seconds) for each in self._scope.carried() if (seconds := seconds_of(each.value))]
        self._timers = {each.path: timer for each, _ in found if (timer := self._timer(each))}
        self._ahead = {each.path for each, seconds in found if any(0 < seconds - one < _YEAR for one in now)}
        self._owners = {each.owner for each, _ in found if each.path in self._timers or each.path in self._ahead}

    def _timer(self, place: Place) -> _Timer | None:
        if (seconds := seconds_of(place.value)) in _shifted:
            return _shifted[seconds]
        clock = clocks.clock_of(place.value, self._client.began)
        return None if clock is None else _Timer(clock, place.value)

    def _places(self) -> Iterator[Place]:
        if self._owners:
            yield from places.variables()
            yield from places.attributes(self._scope.baseline, self._owners)

    def save(self, draft: Draft) -> None:
        """Add the clocks, and the age of each reading. The monotonic clock of another machine has another origin."""
        now, ages, ahead = clocks.read_clocks(), {}, {}
        for place in self._places():
            timer, seconds = self._timers.get(place.path), seconds_of(place.value)
            if timer and seconds is not None and (found := self._timer(place)) and found.clock == timer.clock:
                ages[place.path] = now[timer.clock] - seconds, seconds_of(timer.fresh)
            elif place.path in self._ahead:
                ahead[place.path] = seconds
        draft.own["clocks"] = {"ages": ages, "ahead": ahead, "saved at": now, "since": self._since}

    def settle(self, resume: Resume) -> None:
        """Give each reading its age again. In a new launch, renew the limits and the flags that follow from them."""
        if (saved := resume.own.get("clocks")) is None:
            return
        self._since, is_new_launch = saved["since"], self._client.is_new_launch
        of_set_up = [each for each in self._places() if each.path in self._timers and each.path in saved["ages"]]
        others = list(self._others(saved, {each.path for each in of_set_up}))
        owners = {each.owner for each in (*of_set_up, *others)}.intersection(self._scope.baseline.watched)
        needs_code = others or (is_new_launch and of_set_up)
        trees = timers.parsed(timers.sources(self._scope.baseline, owners)) if needs_code else []
        code = _Source(trees, of_set_up, others)
        limits = [*self._continue(of_set_up, saved, code), *self._move(others, saved, code)]
        for place, value in limits:  # or the job would stop at once, in each launch
            resume.amendments[place.path] = value
            resume.context.amended.append(f"`{place.label}`")
            self._warn("The timer `%s` begins anew in this launch, since it is compared with a limit.", place.name)
        if is_new_launch:
            renewed = [each for each, _ in limits]
            found = [*of_set_up, *(each for each in others if code.holds_instant(each))]
            suspects = [each for each in found if timers.is_compared([each.name], trees)]
            for place in suspects:
                if all(place.value != each.value for each in renewed):
                    self._suggest_reset(_TIMER_STAYS, place)
            self._renew_flags(resume, code, renewed, suspects)

    def _renew_flags(self, resume: Resume, code: _Source, renewed: list[Place], suspects: list[Place]) -> None:
        """Take back the stop flags of the renewed timers, and name the other flags that a timer may have set."""
        names = timers.flags_of((each.name for each in (*renewed, *suspects)), code.trees)
        for place in (each for each in self._scope.changed() if each.name in names) if names else ():
            fresh = self._scope.fresh.get(place.path, place.value)
            if plain(place.value) == plain(fresh) or not (_is_flag(place.value) and _is_flag(fresh)):
                continue
            if code.is_stop_flag(place, fresh, renewed):
                resume.amendments[place.path] = fresh
                resume.context.amended.append(f"`{place.label}`")
                self._warn(_FLAG_IS_RENEWED, printable(place.label), printable(str(plain(fresh))))
            elif place.owner != id(place.value):  # a tensor is a place beside its variable
                self._suggest_reset(_FLAG_STAYS, place)

    def _suggest_reset(self, text: str, place: Place) -> None:
        if place.path in self._scope.fresh and place.label not in Settings().reset():
            self._warn(text, printable(place.label), printable(shlex.quote(place.label)))

    def _continue(self, found: list[Place], saved: Tree, code: _Source) -> Iterator[tuple[Place, Any]]:
        """Shift the readings of the set-up, and yield those that begin anew. Only a restart includes the pause."""
        is_new_launch, now = self._client.is_new_launch, clocks.read_clocks()
        pause = 0.0 if is_new_launch else max(now[WALL] - saved["saved at"][WALL], 0.0)
        for place in found:
            timer, (age, first) = self._timers[place.path], saved["ages"][place.path]
            if (fresh := seconds_of(timer.fresh)) is None or fresh == first:  # a constant after all
                continue
            aliases = (each for each in found if self._timers[each.path] == timer)
            if is_new_launch and any(map(code.is_limited, aliases)):
                yield place, timer.fresh
            else:
                place.assign(reading := clocks.shifted(timer.fresh, now[timer.clock] - age - pause - fresh))
                _shifted[seconds_of(reading) or fresh] = timer

    def _others(self, saved: Tree, known: set[str]) -> Iterator[Place]:
        """The values that could be deadlines of the set-up, or times that the training has noted."""
        has_moved = self._client.is_new_launch or _shift(saved, clocks.MONOTONIC)
        found = places.within_new(self._scope.changed(), self._scope.baseline) if has_moved else ()
        for place in {each.path: each for each in (*self._places(), *found)}.values():
            if place.path in known or (seconds := seconds_of(place.value)) is None:
                continue
            is_restored = place.path not in self._scope.fresh or seconds_of(self._scope.fresh[place.path]) != seconds
            is_a_time = (
                has_moved and is_restored and any(_is_of_job(seconds, each, saved) for each in saved["saved at"])
            )
            if is_a_time or saved["ahead"].get(place.path) not in (None, seconds):
                yield place

    def _move(self, found: list[Place], saved: Tree, code: _Source) -> Iterator[tuple[Place, Any]]:
        """Move these times to this machine's clocks, and yield the limits of a new launch with their new values."""
        assigned, now, fresh = timers.assigned_clocks(code.trees), clocks.read_clocks(), self._scope.fresh
        for place in (each for each in found if each.name in assigned and code.holds_instant(each)):
            (clock, is_deadline), seconds = assigned[place.name], seconds_of(place.value) or 0.0
            if not _is_of_job(then := saved["ahead"].get(place.path) or seconds, clock, saved):
                continue
            if self._client.is_new_launch and code.is_limited(place):
                if not is_deadline:
                    yield place, clocks.shifted(place.value, now[clock] - seconds)
                elif place.path in fresh:
                    yield place, fresh[place.path]
            elif place.path in saved["ahead"] or not self._scope.is_reading(place.value):
                place.assign(clocks.shifted(place.value, then + _shift(saved, clock) - seconds))


def _is_flag(value: Any) -> bool:
    """A boolean, a reason, or the tensor with which ranks agree to stop. A number may be a counter."""
    is_bit = type(value) is Tensor and value.numel() == 1 and float(value).is_integer()
    return is_bit or value is None or type(value) in (bool, str)


def _shift(saved: Tree, clock: str) -> float:
    """Seconds by which this machine's clock is ahead of the savepoint's; 0 within a second."""
    then, now = saved["saved at"], clocks.read_clocks()
    seconds: float = (now[clock] - now[WALL]) - (then[clock] - then[WALL])
    return seconds if abs(seconds) > 1 else 0.0


def _is_of_job(seconds: float, clock: str, saved: Tree) -> bool:
    """Whether the savepoint's clock has shown this time since the job began, or is going to."""
    then = saved["saved at"]
    return bool(saved["since"] - then[WALL] <= seconds - then[clock] < _YEAR)
