"""A timer that began in the set-up does not go backwards."""

import ast
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from coxless._internal.introspection import timers
from tests.impl.tracking.tracked.kit import calm, disturbed
from tests.tiers.older_torch.marks import needs_elastic

pytestmark = [needs_elastic, pytest.mark.usefixtures("warned")]


class Clocks:
    """They lie far in the future, and move only when they are told to."""

    not_carried = ("wall", "boot")
    wall, boot = 4e9 + 0.25, 4e9 - 1e6 - 2**-9

    def read(self):
        return {timers.WALL: self.wall, timers.MONOTONIC: self.wall - self.boot}


@pytest.fixture
def clocks(monkeypatch):
    made, clock_of = Clocks(), timers.clock_of
    monkeypatch.setattr(timers, "read_clocks", made.read)
    monkeypatch.setattr(timers, "clock_of", lambda value, _: clock_of(value, 4e9))
    return made


KINDS = {
    "monotonic": (lambda clocks: clocks.wall - clocks.boot, float),
    "nanoseconds": (lambda clocks: round((clocks.wall - clocks.boot) * 1e9), lambda span: span / 1e9),
    "datetime": (lambda clocks: datetime.fromtimestamp(clocks.wall, UTC), lambda span: span.total_seconds()),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_timer_includes_the_pause_of_a_restart_and_not_that_between_launches(clocks, tmp_path, warned, kind):
    read, seconds = KINDS[kind]

    def script(track, fault, steps):
        clocks.wall, clocks.boot = clocks.wall + 100, clocks.boot + 5000  # a pause, and another machine
        began, meter, seen = read(clocks), SimpleNamespace(origin=read(clocks)), []
        for step in track().range(steps):
            if step:
                fault(step)
            clocks.wall += 1
            seen.append({round(seconds(read(clocks) - each)) for each in (began, meter.origin)})
        return seen

    assert disturbed(script, 3, checkpoint=tmp_path) == [{1}, {102}, {203}]
    assert disturbed(script, 4, checkpoint=tmp_path, fault=calm)[3] == {204}
    assert not any("began" in each or "origin" in each for each in warned())


def test_each_launch_gets_its_own_time_limit_and_a_restart_does_not(clocks, tmp_path, warned):
    def script(track, fault):
        launched = clocks.wall
        for step in track().count():
            if clocks.wall - launched >= 3:
                return step
            if step == 1:
                fault()
            clocks.wall += 1

    assert [disturbed(script, checkpoint=tmp_path) for _ in range(2)] == [3, 6]
    assert warned()[0].startswith("The timer `launched` begins anew")


@pytest.mark.parametrize(
    ("code", "is_limit"),
    [
        ("spent = now() - t0\nif spent / 60 > args.minutes: stop()", True),
        ("def late(since): return (now() - since).total_seconds() > 9\nlate(self.t0)", True),
        ("def left(): return 9 - (now() - run['t0'])\nif left() < 0: stop()", True),
        ("stats = {'spent': now() - t0}\nif stats['spent'] > 9: stop()", True),
        ("stats = dict(spent=now() - t0)\nif stats['spent'] > 9: stop()", True),
        ("stats = {'spent': now() - t0, 'loss': 1}\nif stats['loss'] < best: save()", False),
        ("self.spent, step = now() - t0, 1\nif self.step > 9: meter.update(time=self.spent)", False),
        ("spent = now() - t0\nassert spent > 0\nif spent < last: fail()\nlast = spent", False),
    ],
)
def test_a_limit_is_a_comparison_of_the_time_with_something_else(code, is_limit):
    assert timers.is_compared(["t0"], [ast.parse(code)]) == is_limit
