"""`--checkpoint-interval` and `--checkpoint-keep-every` say which savepoints are written."""

import itertools

import pytest

from coxless.savepoints.launcher.lifecycle import effects as do
from tests.impl.savepoints.launcher.lifecycle.world import STALLS, Job


@pytest.mark.slow
@pytest.mark.parametrize(("every", "upload"), [(1, 0.5), (1, 12.0), (None, 0.5)])
def test_checkpoints_begin_at_the_interval_whatever_the_write_and_the_savepoints_cost(every, upload):
    job = Job(every=every, upload=upload, pause=5.0, checkpoint_interval=20.0, tick=0.5).run(90)
    began = [at for at, each in job[0].log if isinstance(each, do.BeginWrite) and not each.order.fingerprints]
    gaps = [later - earlier for earlier, later in itertools.pairwise(began)]
    assert len(gaps) == 4 and all(20 <= each <= 22 for each in gaps)


@pytest.mark.slow
@pytest.mark.parametrize("room", [0, 1e9])
@pytest.mark.parametrize(("machines", "every", "upload"), [(1, 1, 0.5), (1, 1, 30.0), (2, 1, 3.0), (2, 5, 30.0)])
def test_each_multiple_of_the_period_is_written_however_slow_the_folder(machines, every, upload, room):
    job = Job(machines, every=every, upload=upload, room=room, keep_every=5, steps=17, step_time=0.5, tick=0.5)
    assert {5, 10, 15, 17} <= {*job.to_the_end().checkpoints}
    if room:  # else the ranks wait for a slot first, which has its own warning
        assert ("raise --checkpoint-keep-every" in job[0].warnings) == (upload == 30)


def test_a_crash_during_the_write_of_a_permanent_checkpoint_does_not_lose_it():
    job = Job(2, every=1, upload=8.0, keep_every=5, steps=12, tick=0.5).to_step(7)
    job[1].ranks[0].kill()
    assert {5, 10} <= {*job.to_the_end().checkpoints}


def test_a_folder_that_hangs_holds_the_training_up_only_once():
    assert Job(every=5, upload=STALLS, keep_every=5, tick=1.0).to_step(40).now < 120


def test_a_stop_does_not_wait_for_a_permanent_checkpoint():
    job = Job(every=5, upload=600.0, keep_every=5, backs_up=True).to_step(10)
    job[0].stop()
    assert job.run(10).rescued == [job.furthest]


@pytest.mark.parametrize("every", [1, 5])
def test_each_multiple_in_an_outage_is_reported_and_each_later_one_is_written(every):
    def write():
        if all(job.now >= each.began + 4 for each in job[0].state.checkpoints.writes):  # errors take time too
            job.full = [do.Target.CHECKPOINT] * (8 < job.furthest < 19)
            return type(job[0]).write(job[0])

    job = Job(every=every, upload=4.0, keep_every=5, steps=32, step_time=0.5, tick=0.5)
    job[0].write = write
    failed = {each.order.saved.step for each in job.to_the_end()[0].effects(do.TellWrite) if each.failure}
    assert 10 in failed and {5, 15} <= failed.union(job.checkpoints) and {20, 25, 30} <= {*job.checkpoints}
