"""A planned fault strikes once, at its event or its collective."""

from types import SimpleNamespace

import pytest

from coxless.errors import CollectiveError
from coxless.runtime import fault_injection

EVENTS = [(name, k) for k in (299, 301, 300, 300) for name in ("shared", "applied", "opened")]
COLLECTIVES = [("collective", name) for name in ("vote", "allreduce", "allreduce", "vote", "vote", "allreduce")]


def strikes(monkeypatch, point, happenings, **options):
    """The positions among the happenings at which the fault strikes."""
    struck = []
    monkeypatch.setattr(fault_injection, "planned", [(point, lambda: struck.append(position))])
    observers = fault_injection.observers_of_training({}, **options)
    for position, (name, what) in enumerate(happenings):  # noqa: B007  (the fault reads it)
        for observer in observers:
            observer(name, SimpleNamespace(number=what), {"name": what})
    return struck


@pytest.mark.parametrize(
    ("point", "happenings", "position"),
    [
        ("opened@300", EVENTS, 8),
        ("collective#1", [("applied", "vote"), ("opened", "vote"), *COLLECTIVES], 2),
        ("collective#3", COLLECTIVES, 2),
        ("collective.vote#2", COLLECTIVES, 3),
    ],
)
def test_a_fault_strikes_once_at_its_point(monkeypatch, point, happenings, position):
    assert strikes(monkeypatch, point, happenings) == [position]


def test_a_step_of_the_protocol_is_an_event_only_where_the_launcher_takes_it(monkeypatch):
    assert strikes(monkeypatch, "arrive@2", [("arrive", 2)]) == []
    assert strikes(monkeypatch, "arrive@2", [("arrive", 2)], with_steps=True) == [0]


def test_a_collective_that_one_fault_fails_counts_for_the_others_too(monkeypatch):
    def fail():
        struck.append("first")
        raise CollectiveError("planned")

    struck = []
    monkeypatch.setattr(fault_injection, "planned", [("collective#1", fail), ("collective#1", fail)])
    (observer,) = fault_injection.observers_of_training({})
    with pytest.raises(CollectiveError):
        observer("collective", None, {"name": "vote"})
    assert len(struck) == 2
