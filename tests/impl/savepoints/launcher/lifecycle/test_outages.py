"""Which checkpoints count as failed while a job trains, and when the next one comes."""

import pytest

from coxless.savepoints.launcher.lifecycle import checkpoints
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Order, Target
from tests.impl.savepoints.launcher.lifecycle.world import Job
from tests.impl.savepoints.launcher.states import PARTS, SAVED, after, begins_after, effects, later, training


@pytest.mark.parametrize(
    ("interval", "seconds", "pause"), [(5.0, 40, 1), (5.0, 2, 3), (100.0, 40, 60), (3600.0, 2, 18), (None, 40, 360)]
)
def test_after_a_failure_the_interval_holds_and_the_next_try_is_told(interval, seconds, pause):
    order = Order(Target.CHECKPOINT, SAVED, (PARTS[3],), periodic=True)
    state = later(after(checkpoints.begin, training(checkpoints=True, checkpoint_interval=interval), order), seconds)
    failure = on.WriteEnded(1, "503")
    assert effects(checkpoints.ended, state, failure) == [do.TellWrite(order, seconds, None, "503", next_try=pause)]
    assert begins_after(pause, after(checkpoints.ended, state, failure), checkpoints.is_due)


def test_a_joiner_without_a_part_to_write_reports_no_failure():
    job = Job(3, least=2, every=1000, upload=2.0, checkpoint_interval=0.5, tick=0.5)
    job.hosts.pop()
    joiner = job.to_step(2).add(2)
    job.until(lambda: job.checkpoints).run(2)
    assert [each.order.parts for each in joiner.effects(do.BeginWrite)] == [()]
    assert not any(each.failure for host in job for each in host.effects(do.TellWrite))
