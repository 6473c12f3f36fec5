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
