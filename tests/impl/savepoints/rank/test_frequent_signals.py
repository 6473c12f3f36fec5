"""A timer that fires faster than its handler's writes can be recorded."""

import signal
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from coxless.savepoints.rank.signals import Signals


@pytest.mark.parametrize(("fires", "calls"), [("before the handler", 1), ("after the handler", 3)])
def test_a_signal_within_each_recording_ends_without_a_recursion_error(fires, calls):
    @contextmanager
    def recording(_):
        if fires == "before the handler":
            signal.raise_signal(signal.SIGURG)
        yield
        if fires == "after the handler":
            signal.raise_signal(signal.SIGURG)

    handled = []
    usual = signal.signal(signal.SIGURG, lambda number, _: handled.append(number))
    try:
        with closing(Signals(memoryview(bytearray(64)), [])) as signals:
            signals.writes = SimpleNamespace(recording=recording)
            for _ in range(2):
                signal.raise_signal(signal.SIGURG)
    finally:
        signal.signal(signal.SIGURG, usual)
    assert handled == [signal.SIGURG] * 2 * calls
