"""A planned fault strikes once, at its event."""

from types import SimpleNamespace

import pytest

from coxless.runtime import fault_injection

EVENTS = [(name, k) for k in (299, 301, 300, 300) for name in ("shared", "applied", "opened", "arrive")]


@pytest.mark.parametrize(("point", "positions"), [("opened@300", [10]), ("arrive@300", [])])
def test_a_fault_strikes_once_at_its_event_and_a_step_of_the_protocol_is_none(monkeypatch, point, positions):
    struck = []
    monkeypatch.setattr(fault_injection, "planned", [(point, lambda: struck.append(position))])
    observers = fault_injection.observers_of_training({})
    for position, (name, number) in enumerate(EVENTS):  # noqa: B007  (the fault reads it)
        for observer in observers:
            observer(name, SimpleNamespace(number=number), None)
    assert struck == positions
