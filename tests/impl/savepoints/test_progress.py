"""A long transfer tells its bytes and the time left."""

import pytest

from coxless.savepoints.progress import Meter, count, expect


@pytest.mark.parametrize(("blocks", "logged"), [(True, [10, 70]), (False, [60])])
def test_a_transfer_of_a_gibibyte_a_second_is_logged_each_minute_and_early_if_the_job_waits(blocks, logged, caplog):
    now = 0
    meter = Meter(lambda: now)
    with meter.transfer("fetches it", blocks=blocks):
        expect(100 << 30)
        assert meter.long_ones() == []
        while (now := now + 1) <= 100:
            count(1 << 30)
        assert list(map(str, meter.long_ones())) == ["fetches it: 100.0 of 100.0 GiB, finishing"]
    assert meter.long_ones() == []
    assert caplog.messages == [f"this machine fetches it: {n}.0 of 100.0 GiB, about {100 - n} s left" for n in logged]


def test_the_pieces_that_a_rank_reads_from_other_machines_are_one_transfer(caplog):
    now = 0
    meter = Meter(lambda: now)
    while now < 12:
        with meter.read(3):
            now += 1
            count(64 << 20)
    what = "reads the savepoint for rank 3 from other machines"
    assert list(map(str, meter.long_ones())) == [f"{what}: 768.0 MiB in 12 s so far"]
    assert caplog.messages == [f"this machine {what}: 640.0 MiB in 10 s so far"]
