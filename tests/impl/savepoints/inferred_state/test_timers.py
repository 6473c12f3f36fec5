"""A timer that began in the set-up does not go backwards."""

import ast
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import torch

from coxless.savepoints._internal import clocks as readings
from coxless.savepoints.inferred_state.script import timers
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed

pytestmark = pytest.mark.usefixtures("warned")


class Clocks:
    """They lie far in the future, and move only when they are told to."""

    not_carried = ("wall", "boot")
    wall, boot = 4e9 + 0.25, 4e9 - 1e6 - 2**-9

    def monotonic(self):
        return self.wall - self.boot

    def read(self):
        return {readings.WALL: self.wall, readings.MONOTONIC: self.wall - self.boot}


@pytest.fixture
def clocks(monkeypatch):
    made, clock_of = Clocks(), readings.clock_of
    monkeypatch.setattr(readings, "read_clocks", made.read)
    monkeypatch.setattr(readings, "clock_of", lambda value, _: clock_of(value, 4e9))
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


def test_each_launch_gets_its_own_time_limit_and_a_restart_does_not(clocks, tmp_path, warned, verdicts):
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
    assert verdicts == ["exact", "amended"]


def flagged(track, fault, clocks):
    start, expired, reason, agreed = clocks.monotonic(), False, None, torch.zeros(1)
    for step in track().count():
        if expired or reason or agreed:
            return step
        fault(step == 1)
        clocks.wall += 1
        if clocks.monotonic() - start >= 3:
            expired, reason = True, "time"
            agreed.fill_(1)
    return None


def lazy(track, fault, clocks):
    clocks.boot += 5000  # another machine
    budget = SimpleNamespace(first=None)
    for step in track().count():
        budget.first = budget.first or clocks.monotonic()
        if clocks.monotonic() - budget.first >= 3:
            return step
        fault(step == 1)
        clocks.wall += 1
    return None


def with_deadline(track, fault, clocks):
    clocks.boot += 5000
    deadline = clocks.monotonic() + 3
    for step in track().count():
        if clocks.monotonic() >= deadline:
            return step
        fault(step == 1)
        clocks.wall += 1
    return None


@pytest.mark.long
@pytest.mark.parametrize("script", [flagged, lazy, with_deadline])
def test_each_form_of_a_time_limit_holds_through_restarts_and_begins_anew_in_a_launch(clocks, tmp_path, script):
    assert [disturbed(script, clocks, checkpoint=tmp_path) for _ in range(3)] == [3, 6, 9]


@pytest.mark.parametrize(
    ("code", "flags"),
    [
        ("if now() - t0 > 9: self.stop, saved = True, step", {"stop"}),
        ("def late(): return now() - t0 > 9\nstop |= late()\nif stop: done = True", {"late", "stop", "done"}),
        ("if now() - t0 > 9: save()\nif bad > patience: stop = True", set()),
    ],
)
def test_only_a_flag_that_follows_from_the_limit_is_renewed(code, flags):
    assert timers.flags_of(["t0"], [ast.parse(code)]) == flags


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


@pytest.mark.long
def test_a_callback_sets_its_deadline_and_its_settings_in_each_launch(clocks, launch, tmp_path_factory):
    import transformers

    from coxless.integrations.transformers import Trainer

    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).sum()}

    class Budget(transformers.TrainerCallback):
        def __init__(self, gain):
            self.gain, self.seen = gain, []

        def on_train_begin(self, *_, **__):
            self.until, self.is_late, self.doubled = clocks.monotonic() + 2, False, 2 * self.gain

        def on_step_end(self, args, state, control, **_):
            clocks.wall += 1
            self.seen.append(self.doubled)
            self.is_late |= clocks.monotonic() >= self.until
            control.should_training_stop = self.is_late

    def script(track, fault, gain):
        arguments = transformers.TrainingArguments(folder, max_steps=9, use_cpu=True, save_strategy="no")
        Trainer(Model(1, 1), arguments, train_dataset=[{"x": [1.0]}] * 24, callbacks=[budget := Budget(gain)]).train()
        return budget.seen

    folder = str(tmp_path_factory.mktemp("out"))
    assert [launch(script, gain=gain) for gain in (1, 1, 3)][-1] == [2, 2, 2, 2, 6, 6]
